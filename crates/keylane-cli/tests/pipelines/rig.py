"""Runs the programs of a pipeline on loopback, and stops them all at the end.

`xtask/src/ci/pipelines.rs` provides the programs and a Kafka broker, in the variables below.
"""
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psycopg
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

KEYLANE, KAFKA = os.environ["PIPELINE_KEYLANE"], os.environ["PIPELINE_KAFKA"]
DOCS = Path(__file__).resolve().parents[4] / "docs"
NOBODY = 65534
# Delays some requests, so that others can overtake them.
SLOW = """CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN PERFORM pg_sleep(random() ^ 10 * 0.4); RETURN NULL; END';
    CREATE TRIGGER slow BEFORE INSERT ON applied EXECUTE FUNCTION slow()"""


def until(what, condition, seconds=180):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def count(db, table):
    return db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]


class Process:
    def __init__(self, command, log, **options):
        self.command, self.log, self.options = list(map(str, command)), log, options
        self.start()

    def start(self):
        with open(self.log, "a") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log, **self.options)

    def stop(self, how=signal.SIGKILL):
        self.child.send_signal(how)
        self.child.wait(60)

    def crash(self):
        self.stop()
        self.start()


class Rig(contextlib.ExitStack):
    def __init__(self):
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.folder.chmod(0o755)
        # Names of topics and groups start with it, so that a broker can serve several runs.
        self.name = f"run{time.time_ns()}"
        self.kafka = AdminClient({"bootstrap.servers": KAFKA})

    def __exit__(self, kind, *rest):
        for log in sorted(self.folder.glob("*.log")) if kind else []:
            lines = log.read_text(errors="replace").splitlines()[-15:]
            print(f"--- {log.name}", *(line[:400] for line in lines), sep="\n")
        return super().__exit__(kind, *rest)

    def run(self, name, command, variables=None, stop=signal.SIGKILL, **options):
        env = {"PATH": os.environ["PATH"], **(variables or {})}
        process = Process(command, self.folder / f"{name}.log", cwd=self.folder, env=env, **options)
        self.callback(process.stop, stop)
        return process

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return self.folder / name

    def start_postgres(self):
        # It refuses to run as root, and another user may be unable to read the checkout.
        root, data = self.folder / "postgres", self.folder / "data"
        shutil.copytree(Path(os.environ["PIPELINE_POSTGRES"], "usr"), root, symlinks=True)
        data.mkdir()
        user = {"user": NOBODY, "group": NOBODY} if os.getuid() == 0 else {}
        if user:
            os.chown(data, NOBODY, NOBODY)
        programs = next(root.glob("lib/postgresql/*/bin"))
        libraries = ":".join(map(str, root.glob("lib/*-linux-gnu")))
        env = {"PGDATA": str(data), "LD_LIBRARY_PATH": libraries}
        initdb = [programs / "initdb", *"-U postgres -A trust -E UTF8 --no-locale -N".split()]
        assert self.run("initdb", initdb, env, **user).child.wait() == 0
        self.postgres_port = free_port()
        options = f"-h 127.0.0.1 -p {self.postgres_port} -k {data} -F -N 200 -c wal_level=logical"
        server = self.run("postgres", [programs / "postgres", *options.split()], env, signal.SIGQUIT, **user)
        until("PostgreSQL", lambda: "ready to accept" in server.log.read_text())

    def url(self, database):
        return f"postgresql://postgres@127.0.0.1:{self.postgres_port}/{database}"

    def database(self, name, *statements):
        with psycopg.connect(self.url("postgres"), autocommit=True) as db:
            db.execute(f"CREATE DATABASE {name}")
        db = self.enter_context(psycopg.connect(self.url(name), autocommit=True, prepare_threshold=None))
        for statement in statements:
            db.execute(statement)
        return db

    def receiver(self, example, database):
        """Starts one of the manual's examples. Returns it and its port."""
        port, command = free_port(), [sys.executable, "-B", DOCS / "examples" / example]
        variables = {"DATABASE_URL": self.url(database), "PORT": str(port)}
        process = self.run(f"receiver-{database}", command, variables)
        until(example, lambda: listens(port))
        with psycopg.connect(self.url(database)) as db:
            db.execute(SLOW)
        return process, port

    def forwarder(self, name, options, **settings):
        """Adds only free ports, and a short session so that a takeover takes seconds."""
        admin = f"127.0.0.1:{free_port()}"
        session = self.write(f"{name}.properties", "session.timeout.ms=6000")
        settings.update(admin__address=admin, probes__address="127.0.0.1:0", kafka__properties_file=session)
        variables = {f"KEYLANE_FORWARD_{name.upper()}": str(it) for name, it in settings.items()}
        process = self.run(f"forwarder-{name}", [KEYLANE, "forward", *options.split()], variables)
        process.admin = admin
        return process

    def keylane(self, arguments):
        subprocess.run([KEYLANE, *arguments.split()], cwd=self.folder, check=True, timeout=120)

    def topic(self, name, partitions):
        name = f"{self.name}-{name}"
        self.kafka.create_topics([NewTopic(name, partitions, 1)])[name].result(60)
        return name

    def offsets(self, group, topic, partitions):
        """Returns a function that returns the sums of the committed offsets and of the ends."""
        client = Consumer({"bootstrap.servers": KAFKA, "group.id": group, "enable.auto.commit": False})
        self.callback(client.close)
        all = [TopicPartition(topic, index) for index in range(partitions)]
        return lambda: (
            sum(max(it.offset, 0) for it in client.committed(all, 60)),
            sum(client.get_watermark_offsets(it, 60)[1] for it in all),
        )


def await_commits(offsets):
    until("the group to commit everything", lambda: len(set(offsets())) == 1)
