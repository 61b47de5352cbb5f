"""A topic grows behind a backlog. The steps in `docs/service/runbook.md` keep the order that is lost without."""
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from confluent_kafka import Producer
from confluent_kafka.admin import NewPartitions
from rig import KAFKA, Rig, await_commits, until

KEYS = 8
backlog_ends = threading.Event()
started, received = set(), defaultdict(lambda: defaultdict(list))


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        number = int(self.rfile.read(int(self.headers["content-length"])))
        started.add(self.path)
        is_stuck = number == 0 and not backlog_ends.is_set()
        numbers = received[self.path][self.headers["keylane-key"]]
        if not is_stuck and number not in numbers:
            numbers.append(number)
        # With this header, a 413 postpones only its own key.
        self.send_response(413 if is_stuck else 204)
        self.send_header("retry-after", 1)
        self.end_headers()

    def log_message(self, *_):
        pass


def produce(topic, numbers):
    producer = Producer({"bootstrap.servers": KAFKA, "partitioner": "murmur2", "enable.idempotence": True})
    for number in numbers:
        for key in range(KEYS):
            producer.produce(topic, str(number), f"key-{key}")
    assert producer.flush(60) == 0


def assigned(rig, group):
    members = rig.kafka.describe_consumer_groups([group])[group].result(60).members
    return sum(len(member.assignment.topic_partitions) for member in members)


with Rig() as rig:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    topic = rig.topic("orders", 2)
    produce(topic, range(5))
    options = f"--kafka {KAFKA} --topic {topic} --group {rig.name}{{0}} --to http://127.0.0.1:{server.server_port}/{{0}}"
    plain, careful = (rig.forwarder(name, options.format(name)) for name in ["plain", "careful"])
    until("both groups", lambda: len(started) == 2)

    for index in [2, 3]:
        rig.keylane(f"pause --admin {careful.admin} --partition {topic}/{index}")
    rig.kafka.create_partitions([NewPartitions(topic, 4)])[topic].result(60)
    grown = time.monotonic()
    until("the partitions", lambda: len(rig.kafka.list_topics(topic, 60).topics[topic].partitions) == 4)
    produce(topic, range(5, 10))
    until("the new partitions to be read", lambda: any(list(received["/plain"].values())), 40)
    print(f"the new partitions were read after {time.monotonic() - grown:.0f} s")
    assert "has grown from 2 to 4 partitions" in plain.log.read_text()
    until("the assignment", lambda: assigned(rig, f"{rig.name}careful") == 4)
    time.sleep(3)  # A partition that is not paused would deliver now.

    backlog_ends.set()
    await_commits(rig.offsets(f"{rig.name}careful", topic, 2))
    for index in [2, 3]:
        rig.keylane(f"resume --admin {careful.admin} --partition {topic}/{index}")
    ordered = {}
    for name in ["plain", "careful"]:
        await_commits(rig.offsets(rig.name + name, topic, 4))
        ordered[name] = list(received[f"/{name}"].values()).count(list(range(10)))
    print(f"keys in order, of {KEYS}: {ordered}")
    assert ordered["plain"] < ordered["careful"] == KEYS
