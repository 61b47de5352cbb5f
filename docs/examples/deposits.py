"""Adds deposits, such as {"account": 7, "cents": 100}, to the table accounts (id, balance)."""
import json

from receiver import Rejected, serve


def apply(db, headers, body):
    update = "UPDATE accounts SET balance = balance + %(cents)s WHERE id = %(account)s"
    if db.execute(update, json.loads(body)).rowcount == 0:
        raise Rejected("unknown account")


serve(apply)
