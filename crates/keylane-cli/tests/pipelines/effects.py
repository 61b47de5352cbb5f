"""The manual's PostgreSQL example applies each deposit once, whatever delivers it again."""
import json
import signal
import time

from confluent_kafka import Producer
from rig import KAFKA, Rig, await_commits, count, until

ACCOUNTS = 10
START = int(time.time() * 1000)


class Group:
    def __init__(self, rig, name, topic, accounts):
        table = f"CREATE TABLE accounts AS SELECT id, 0 AS balance FROM generate_series(1, {accounts}) id"
        self.db = rig.database(name, table)
        self.receiver, port = rig.receiver("deposits.py", name)
        self.letters, group = rig.topic(f"{name}-dead", 1), f"{rig.name}-{name}"
        self.options = f"""--kafka {KAFKA} --topic {topic} --group {group} --to http://127.0.0.1:{port}/
            --dead-letter-topic {self.letters}"""
        self.member = rig.forwarder(name, self.options)
        self.offsets = rig.offsets(group, topic, 2)

    def expect(self, what, balance, accounts=ACCOUNTS):
        await_commits(self.offsets)
        balances = [it for (it,) in self.db.execute("SELECT balance FROM accounts")]
        assert balances == [balance] * accounts, f"{what}: {balances}"
        print(f"{what}: {sum(balances)} deposits from {self.requests()} requests")

    def requests(self):
        return self.receiver.log.read_text().count("POST /")

    def await_progress(self):
        target = count(self.db, "applied") + 50
        until("progress", lambda: count(self.db, "applied") >= target)


def deposit(topic, rounds, cents=1, now=None):
    """An account's deposits differ only in their offsets."""
    producer, now = Producer({"bootstrap.servers": KAFKA}), now or int(time.time() * 1000)
    for account in list(range(1, ACCOUNTS + 1)) * rounds:
        value = json.dumps({"account": account, "cents": cents})
        producer.produce(topic, value, str(account), partition=account % 2, timestamp=now)
    assert producer.flush(60) == 0


with Rig() as rig:
    rig.start_postgres()
    topic = rig.topic("deposits", 2)
    deposit(topic, 10, now=START)
    bank, audit = Group(rig, "bank", topic, ACCOUNTS), Group(rig, "audit", topic, ACCOUNTS - 1)
    audit.expect("an unknown account", 10, ACCOUNTS - 1)
    audit.db.execute(f"INSERT INTO accounts VALUES ({ACCOUNTS}, 0)")
    rig.keylane(f"dead-letters redrive --kafka {KAFKA} --topic {audit.letters} --all-groups")
    audit.expect("a redrive", 10)
    bank.expect("another group's redrive", 10)
    assert bank.requests() >= 110
    audit.member.stop()

    before = bank.requests()
    rig.keylane(f"seek --admin {bank.member.admin} --partition {topic}/0 --to earliest")
    until("the replay", lambda: bank.requests() >= before + 60)
    bank.expect("a seek", 10)

    for victim in [bank.member, bank.receiver] * 2:
        deposit(topic, 50)
        bank.await_progress()
        victim.crash()
    bank.expect("kills", 210)

    # The lock keeps its requests running until the next owner has sent the same messages.
    waiting = lambda: count(bank.db, "pg_locks WHERE NOT granted")
    with bank.db.transaction():
        bank.db.execute("LOCK accounts")
        deposit(topic, 50)
        until("running requests", lambda: waiting() > 0)
        bank.member.child.send_signal(signal.SIGSTOP)
        successor = rig.forwarder("successor", bank.options)
        until("a duplicate", lambda: count(bank.db, "pg_locks WHERE NOT granted AND locktype = 'transactionid'"))
    bank.await_progress()
    bank.member.child.send_signal(signal.SIGCONT)
    bank.expect("a frozen member", 260)

    # A mirror with lower offsets has other messages at known offsets, and keeps their timestamps.
    for what, options, balance in [("a recreated topic", {}, 270), ("a mirror", {"cents": 2, "now": START}, 290)]:
        for member in [bank.member, successor]:
            member.stop(signal.SIGTERM)
        rig.kafka.delete_topics([topic])[topic].result(60)
        until("the deletion", lambda: topic not in rig.kafka.list_topics(timeout=60).topics)
        deposit(rig.topic("deposits", 2), 10, **options)
        bank.offsets = rig.offsets(f"{rig.name}-bank", topic, 2)
        bank.member.start()
        bank.expect(what, balance)
