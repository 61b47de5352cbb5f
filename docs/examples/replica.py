"""Applies Debezium's changes to a copy of the table items, whose primary key is id."""
import json
from urllib.parse import unquote

from receiver import serve


def parse(text):
    """JsonConverter wraps keys and values in an envelope."""
    value = json.loads(text)
    return value.get("payload", value)


def apply(db, headers, body):
    if headers["keylane-tombstone"]:
        db.execute("DELETE FROM items WHERE id = %(id)s", parse(unquote(headers["keylane-key"])))
        return
    change = parse(body)
    if change["op"] == "t":
        db.execute("DELETE FROM items")
        return
    db.execute("DELETE FROM items WHERE id = %(id)s", change["after"] or change["before"])
    if change["after"]:
        insert = "INSERT INTO items SELECT * FROM json_populate_record(NULL::items, %s)"
        db.execute(insert, [json.dumps(change["after"])])


serve(apply)
