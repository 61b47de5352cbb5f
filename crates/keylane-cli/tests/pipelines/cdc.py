"""PostgreSQL, Debezium, the forwarder and a replica, with the settings of `docs/service/forwarder.md`."""
import itertools
import os
import re
import signal
import subprocess
from pathlib import Path

from confluent_kafka import Consumer, TopicPartition
from rig import DOCS, KAFKA, Rig, await_commits, count, free_port, listens, until

RECIPE = (DOCS / "service/forwarder.md").read_text().split("\n## Change data capture\n")[1].split("\n## ")[0]
JARS = Path(os.environ["PIPELINE_JARS"])
JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
TABLE = """CREATE TABLE items (
    id serial PRIMARY KEY, stock int, note text, mark text, story text, state text DEFAULT 'new', tags jsonb,
    photo bytea, seen timestamp, sold timestamptz, price numeric(12, 2), weight numeric, due date)"""
# PostgreSQL stores a long value apart from its row, and does not log it when another column changes.
LONG = "(SELECT string_agg(md5(n || '-' || part), '') FROM generate_series(1, 200) part)"
# A row has a value in one of these columns, so that no column hides the fault of another.
VALUES = {
    "story": LONG,
    "state": "'old'",
    "tags": """'{"sizes": [1, 0.12345678901234567890], "name": "é"}'::jsonb""",
    "photo": f"decode({LONG}, 'hex')",
    "seen": "timestamp '1969-02-03 04:05:06.789012'",
    "sold": "timestamptz '2024-02-03 04:05:06.789012+02'",
    "price": "-1234567890.10",
    "weight": "12345678901234567890.000001",
    "due": "date '2024-02-29'",
}
CELLS = ", ".join(f"CASE WHEN n % {len(VALUES)} = {at} THEN {it} END" for at, it in enumerate(VALUES.values()))
FILL = f"""INSERT INTO items (id, stock, {", ".join(VALUES)})
    SELECT n, 0, {CELLS} FROM generate_series(0, 44) n ON CONFLICT DO NOTHING"""
UPDATE = "UPDATE items SET stock = stock + 1"
# Each step ends soon after its change, because later updates would repair a row.
STEPS = {
    "a wider key": [UPDATE] * 6 + ["ALTER TABLE items ALTER id TYPE bigint", UPDATE],
    "recreated rows": ["DELETE FROM items WHERE id >= 0", FILL],
    "other columns and keys": [
        UPDATE,
        "ALTER TABLE items ADD colour text, DROP note",
        "UPDATE items SET colour = 'c' || id",
        "UPDATE items SET id = id + 5000000000 WHERE id BETWEEN 0 AND 20",
        FILL,
    ],
    "a truncate": [UPDATE] * 3 + ["TRUNCATE items", FILL],
    "kills": [UPDATE] * 10 + ["TRUNCATE items", FILL] + [UPDATE] * 10 + ["DELETE FROM items WHERE id > 30"],
}


def settings(language, is_avro, replacements):
    """The recipe's first block in this language, and for Avro also its second."""
    blocks = re.findall(f"```{language}\n(.*?)```", RECIPE, re.S)
    assert len(blocks) == 2
    pattern = "|".join(map(re.escape, replacements))
    return re.sub(pattern, lambda it: str(replacements[it[0]]), "".join(blocks[: 1 + is_avro]))


def start_registry(rig, port):
    subprocess.run(["tar", "-xzf", next(JARS.glob("registry/lib/*.tar.gz"))], cwd=rig.folder, check=True)
    options = ["-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={port}"]
    rig.run("registry", [*JAVA, *options, "-jar", next(rig.folder.glob("*-runner.jar"))])
    until("Apicurio", lambda: listens(port))


def start_connect(rig, connector):
    worker = f"""bootstrap.servers={KAFKA}
        listeners=http://127.0.0.1:0
        key.converter=org.apache.kafka.connect.json.JsonConverter
        value.converter=org.apache.kafka.connect.json.JsonConverter
        offset.storage.file.filename=connect.offsets
        offset.flush.interval.ms=1000"""
    files = [rig.write("worker.properties", worker), rig.write("connector.properties", connector)]
    path = f"{JARS}/connect/lib/*:{JARS}/converter/lib/*"
    return rig.run("connect", [*JAVA, "-cp", path, "org.apache.kafka.connect.cli.ConnectStandalone", *files])


class Replica:
    def __init__(self, rig, name, is_avro, addresses, overrides):
        self.name, group = name, f"{rig.name}-{name}"
        self.db = rig.database(name, TABLE)
        self.receiver, port = rig.receiver("replica.py", name)
        text = settings("toml", is_avro, {**addresses, "8400": port, "replica": group})
        self.forwarder = rig.forwarder(name, f"--config {rig.write(name + '.toml', text)}", **overrides)
        self.offsets = rig.offsets(group, f"{rig.name}.public.items", 1)


def rows(db):
    return set(db.execute("SELECT id, items::text FROM items"))


def run(rig, is_avro):
    rig.start_postgres()
    preparation = re.findall("```sql\n(.*?)```", RECIPE, re.S)
    if is_avro:
        # The page requires it for this converter.
        preparation.append("ALTER TABLE items ALTER state DROP DEFAULT")
    source = rig.database(rig.name, TABLE, *preparation, FILL)
    addresses = {"shop": rig.name, "5432": rig.postgres_port, "8081": free_port(), "127.0.0.1:9092": KAFKA}
    if is_avro:
        start_registry(rig, addresses["8081"])
    connect = start_connect(rig, settings("properties", is_avro, addresses))
    topic = f"{rig.name}.public.items"
    until("the snapshot", lambda: topic in rig.kafka.list_topics(timeout=60).topics)
    reader = Consumer({"bootstrap.servers": KAFKA, "group.id": rig.name})
    rig.callback(reader.close)
    reader.assign([TopicPartition(topic, 0, 0)])
    marks = itertools.count(1)

    def await_capture():
        number = next(marks)
        source.execute("INSERT INTO items (id, mark) VALUES (%s, %s)", [-number, f"mark-{number}"])
        is_mark = lambda message: f"mark-{number}".encode() in (message.value() or b"")
        until("Debezium", lambda: any(map(is_mark, reader.consume(1000, 0.1))))

    # Beside the page's settings, the other ways to select the key.
    prefix = "" if is_avro else "/payload"
    variants = {"page": {}, "fields": {"key_field": f"{prefix}/after/id, {prefix}/before/id"}}
    if is_avro:
        variants["undecoded"] = {"schema_registry__keys": "false", "skip_tombstones": "true"}
    replicas = [Replica(rig, name, is_avro, addresses, it) for name, it in variants.items()]
    await_capture()
    wrong = 0
    for step, statements in STEPS.items():
        # The step's changes become one backlog.
        for replica in replicas:
            await_commits(replica.offsets)
            replica.forwarder.stop(signal.SIGTERM)
        for statement in statements:
            for db in [it.db for it in replicas if statement.startswith("ALTER")] + [source]:
                db.execute(statement)
        if step == "kills":
            await_capture()
            connect.crash()
        await_capture()
        for replica in replicas:
            replica.forwarder.start()
            for victim in [replica.forwarder, replica.receiver, replica.forwarder] * (step == "kills"):
                target = count(replica.db, "applied") + 200
                until("progress", lambda: count(replica.db, "applied") >= target)
                victim.crash()
        for replica in replicas:
            await_commits(replica.offsets)
            differing = len({row[0] for row in rows(source) ^ rows(replica.db)})
            print(f"{'Avro' if is_avro else 'JSON'}, {replica.name}, {step}: {differing} of {len(rows(source))} rows differ")
            wrong += differing
    return wrong


wrong = 0
for is_avro in [False, True]:
    with Rig() as rig:
        wrong += run(rig, is_avro)
assert wrong == 0
