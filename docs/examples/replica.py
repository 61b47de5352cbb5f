"""Applies Debezium's changes to a copy of the table items, whose primary key is id."""
import json
from base64 import b64decode
from urllib.parse import unquote

from psycopg import postgres, sql
from receiver import Rejected, serve

BYTEA = postgres.types["bytea"].oid
UNAVAILABLE = ("__debezium_unavailable_value", b"__debezium_unavailable_value")


def parse(text):
    """JsonConverter wraps keys and values in an envelope."""
    value = json.loads(text)
    return value.get("payload", value)


def insert(db, row):
    """PostgreSQL parses each text as its column's type, such as jsonb, numeric or date."""
    values = []
    for column in db.execute("SELECT * FROM items LIMIT 0", prepare=False).description:
        value = row.get(column.name)
        if value is not None and column.type_code == BYTEA:
            value = b64decode(value)
        if value in UNAVAILABLE:
            raise Rejected("the source table needs REPLICA IDENTITY FULL")
        values.append(value)
    places = sql.SQL(", ").join(sql.Placeholder() * len(values))
    db.execute(sql.SQL("INSERT INTO items VALUES ({})").format(places), values, prepare=False)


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
        insert(db, change["after"])


serve(apply)
