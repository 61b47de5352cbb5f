"""Each idempotency recipe of the manual ends on the right table, after kills, redrives and a replay.

The statements are read from the manual. Each recipe has its own topic, group and database.
"""
import json
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import psycopg
from confluent_kafka import Producer
from rig import DOCS, KAFKA, Rig, await_commits, until

KEYS, ROUND = 20, 10
MANUAL = (DOCS / "guide/databases.md").read_text()


def statement(start):
    return re.search(f"^{start} [^;]*", MANUAL, re.MULTILINE)[0]


def is_new(db, headers):
    return db.execute(statement("INSERT INTO applied"), [headers["keylane-origin-id"]]).fetchone()


def add_by_id(db, headers, key, version):
    if is_new(db, headers):
        db.execute(statement("INSERT INTO accounts") + " WHERE $1", [True, 1, key])


def add_by_offset(db, headers, key, version):
    db.execute(statement("INSERT INTO balances"), [key, headers["keylane-partition"], 1, headers["keylane-offset"]])


def set_by_version(db, headers, key, version):
    db.execute(statement("INSERT INTO states"), [[key], [str(version)], [version]])


def set_by_offset(db, headers, key, version):
    own = dict(parse_qsl(headers.get("keylane-headers", "")))
    offset = own.get("keylane-origin-offset", headers["keylane-offset"])
    db.execute(statement("INSERT INTO states"), [[key], [str(version)], [int(offset)]])


def set_by_id(db, headers, key, version):
    if is_new(db, headers):
        db.execute("UPDATE accounts SET balance = $1 WHERE name = $2", [version, key])


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        server, length = self.server, int(self.headers.get("content-length", 1))
        body = self.rfile.read(length)
        if len(body) < length:
            return  # The forwarder was killed.
        message = json.loads(body)
        time.sleep(0.02)
        is_rejected = message in server.rejected
        with server.lock, server.db.transaction():
            server.requests += 1
            if not is_rejected:
                server.apply(psycopg.RawCursor(server.db), self.headers, *message)
        try:
            self.send_response(422 if is_rejected else 204)
            self.end_headers()
        except ConnectionError:
            pass

    def log_message(self, *_):
        pass


def wrong_rows(rig, name, apply, query, option="", copies=1):
    """Each message adds 1 or has the next version, so every row should end on the number of versions."""
    tables = [statement(f"CREATE TABLE {it}") for it in ["IF NOT EXISTS applied", "balances", "states"]]
    accounts = f"CREATE TABLE accounts AS SELECT id::text AS name, 0 AS balance FROM generate_series(1, {KEYS}) id"
    server = ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    server.db, server.lock = rig.database(name, accounts, "ALTER TABLE accounts ADD PRIMARY KEY (name)", *tables), threading.Lock()
    server.apply, server.requests, server.rejected = apply, 0, [[str(key), ROUND] for key in range(1, 4)]
    threading.Thread(target=server.serve_forever, daemon=True).start()
    topic, letters = rig.topic(name, 1), rig.topic(f"{name}-dead", 1)
    producer, offsets = Producer({"bootstrap.servers": KAFKA, "linger.ms": 1000}), rig.offsets(topic, topic, 1)

    def send_batch(round):
        for version in list(range(round * ROUND + 1, (round + 1) * ROUND + 1)) * copies:
            for key in map(str, range(1, KEYS + 1)):
                producer.produce(topic, json.dumps([key, version]), key, headers={"id": f"{key}-{version}"})
        assert producer.flush(60) == 0

    options = f"""--kafka {KAFKA} --topic {topic} --dead-letter-topic {letters}
        --to http://127.0.0.1:{server.server_port}/ {option}"""
    send_batch(0)
    member = rig.forwarder(name, f"{options} --group {topic}")
    until("the group's coordinator", lambda: server.requests > 0)
    await_commits(offsets)
    server.rejected = []
    for round in [1, 2]:
        target = server.requests + KEYS // 2
        send_batch(round)
        until("progress", lambda: server.requests >= target)
        member.crash()
        await_commits(offsets)

    # Like a crash, but every time: with a window of one message per key, superseded states are delivered.
    member.stop(signal.SIGTERM)
    rig.keylane(f"dead-letters redrive --kafka {KAFKA} --topic {letters} --journal {name}.journal")
    rig.forwarder(f"{name}-replay", f"{options} --group {topic}-replay", in_flight_max=KEYS)
    await_commits(rig.offsets(f"{topic}-replay", topic, 1))
    wrong = KEYS - [int(it) for (it,) in server.db.execute(query)].count(3 * ROUND)
    print(f"{name}: {wrong} wrong rows after {server.requests} requests")
    return wrong


ThreadingHTTPServer.request_queue_size = 512
ACCOUNTS, STATES, NEWEST = "SELECT balance FROM accounts", "SELECT state FROM states", "--newest-per-key"
RECIPES = [
    ("ids", add_by_id, ACCOUNTS),
    ("resent_ids", add_by_id, ACCOUNTS, "--origin-id-from header:id", 2),
    ("offsets", add_by_offset, "SELECT balance FROM balances"),
    ("state_versions", set_by_version, STATES, NEWEST),
    ("state_offsets", set_by_offset, STATES, NEWEST),
    # The control, which the manual warns of.
    ("state_ids", set_by_id, ACCOUNTS, NEWEST),
]
with Rig() as rig, ThreadPoolExecutor(len(RECIPES)) as threads:
    rig.start_postgres()
    *taught, control = threads.map(lambda recipe: wrong_rows(rig, *recipe), RECIPES)
    assert not any(taught) and control > 0
