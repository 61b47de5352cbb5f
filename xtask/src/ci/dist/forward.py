"""Forwards from a TLS broker with the `keylane` on PATH and the settings of an example deployment."""

import argparse
import contextlib
import http.client
import os
import socket
import statistics
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import yaml
from confluent_kafka import Consumer, Producer, TopicPartition

CODECS = ["gzip", "snappy", "lz4", "zstd"]
PER_CODEC, KEYS, STARTS, PATIENCE = 50, 10, 21, 120
received = defaultdict(list)


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.path == "/":
            received[self.headers["keylane-key"]].append(int(body))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128


def wait_until(what, condition, process):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert process.poll() is None, f"exit status {process.returncode} before {what}"
        assert time.monotonic() < deadline, f"timed out before {what}"
        time.sleep(0.001)


def is_ready(port):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as probe:
        try:
            probe.request("GET", "/health/ready")
            return probe.getresponse().status == 200
        except OSError:
            return False


def innermost(pid):
    """The forwarder, below the programs that set up its chroot."""
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split()
    return innermost(int(children[0])) if children else pid


def send_signal(name, pid):
    kill = ["kill", f"-{name}", str(pid)]
    if subprocess.run(kill).returncode != 0 and os.environ.get("CI") == "true":
        subprocess.run(["sudo", "--non-interactive", *kill])


@contextlib.contextmanager
def forwarder(options, settings):
    """Yields its process id and its seconds until ready. It must then stop cleanly on SIGTERM."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = {**settings, "KEYLANE_FORWARD_PROBES__ADDRESS": f"127.0.0.1:{port}"}
    start = time.monotonic()
    process = subprocess.Popen(["keylane", *options], env={**os.environ, **settings})
    try:
        wait_until("it was ready", lambda: is_ready(port), process)
        seconds = time.monotonic() - start
        yield process, seconds
        send_signal("TERM", innermost(process.pid))
        assert process.wait(PATIENCE) == 0, f"exit status {process.returncode} after SIGTERM"
    finally:
        if process.poll() is None:
            send_signal("KILL", innermost(process.pid))


def idle_memory(process):
    time.sleep(5)
    kib = subprocess.check_output(["ps", "-o", "rss=", "-p", str(innermost(process.pid))])
    return f"{int(kib) / 1024:.1f} MiB"


def produce(servers, topic):
    """Uses each codec, since their libraries are linked into the command. Returns the payloads."""
    produced, errors = defaultdict(list), []
    for index, codec in enumerate(CODECS):
        producer = Producer(
            {"bootstrap.servers": servers, "compression.type": codec, "enable.idempotence": True}
        )
        for number in range(index * PER_CODEC, (index + 1) * PER_CODEC):
            key = f"key-{number % KEYS}"
            produced[key].append(number)
            # A batch that would not shrink is sent uncompressed.
            payload = str(number).ljust(500)
            producer.produce(topic, payload, key, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(PATIENCE) == 0 and not any(errors), errors
    return produced


def committed(servers, topic):
    with contextlib.closing(Consumer({"bootstrap.servers": servers, "group.id": topic})) as group:
        numbers = group.list_topics(topic, PATIENCE).topics[topic].partitions
        partitions = group.committed([TopicPartition(topic, it) for it in numbers], PATIENCE)
        return sum(max(partition.offset, 0) for partition in partitions)


def read_example(path):
    """Writes the example's ConfigMap to the current folder. Returns its arguments and variables."""
    documents = {document["kind"]: document for document in yaml.safe_load_all(path.read_text())}
    for name, text in documents["ConfigMap"]["data"].items():
        Path(name).write_text(text)
    containers = documents["Deployment"]["spec"]["template"]["spec"]["containers"]
    [container] = [it for it in containers if "/keylane:" in it["image"]]
    options = [it.removeprefix("/etc/keylane/") for it in container["args"]]
    # In place of a value from a Secret.
    return options, {it["name"]: it.get("value", "x" * 32) for it in container.get("env", [])}


def assert_is_confined(pid):
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    assert status["NSpid"].split()[-1] == "1", "it is not process 1"
    assert "0" not in status["Uid"].split(), "it runs as root"
    mounts = [line.split() for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines()]
    assert [it[5][:2] for it in mounts if it[4] == "/"] == ["ro"], "its root is writable"


def forward(arguments, url):
    topic = f"dist-{time.time_ns()}"
    produced = produce(arguments.plain, topic)
    options, settings = read_example(arguments.example)
    overrides = {
        "TOPIC": topic,
        "GROUP": topic,
        "DEAD_LETTER_TOPIC": "false",
        "TO": url,
        "ADMIN__ADDRESS": "127.0.0.1:0",
        "KAFKA__PROPERTIES_FILE": "client.properties",
    }
    settings |= {f"KEYLANE_FORWARD_{name}": value for name, value in overrides.items()}
    properties = (
        f"bootstrap.servers={arguments.login}\nsecurity.protocol=SASL_SSL\n"
        "sasl.mechanism=SCRAM-SHA-512\nsasl.username=keylane\nsasl.password=keylane\n"
    )
    Path("client.properties").write_text(properties)

    def check():
        command, variables = ["keylane", *options, "--check"], {**os.environ, **settings}
        return subprocess.run(command, env=variables, capture_output=True, text=True)

    untrusted = check()
    assert untrusted.returncode == 1 and "certificate" in untrusted.stdout, untrusted
    if arguments.image:
        # The system's store, which the command has to find by itself.
        with open(arguments.image / "etc/ssl/certs/ca-certificates.crt", "a") as store:
            store.write("\n" + arguments.ca.read_text())
    else:
        Path("client.properties").write_text(f"{properties}ssl.ca.location={arguments.ca}\n")
    trusted = check()
    assert trusted.returncode == 0, trusted

    total = len(CODECS) * PER_CODEC
    with forwarder(options, settings) as (process, _):
        arrived = lambda: sum(map(len, list(received.values()))) >= total
        wait_until("all messages had arrived", arrived, process)
        if arguments.image:
            assert_is_confined(innermost(process.pid))
        if arguments.measure:
            print("idle memory on Kafka with TLS:", idle_memory(process))
    assert received == produced, received
    assert committed(arguments.plain, topic) == total
    print(f"forwarded and committed {total} messages in order, and stopped cleanly")


def measure(url):
    append = ["keylane", "log", "append", "log", "--topic", "orders", "--key", "order"]
    Path("orders.csv").write_text("order\nA\n")
    subprocess.run([*append, "--input", "orders.csv"], check=True, capture_output=True)
    options = ["forward", "--log", "log", "--topic", "orders", "--group", "billing", "--to", url]
    settings = {"KEYLANE_FORWARD_ADMIN__ADDRESS": "127.0.0.1:0", "RUST_LOG": "warn"}
    times = []
    for _ in range(STARTS):
        with forwarder(options, settings) as (_, seconds):
            times.append(seconds * 1000)
    print(f"start until ready on the embedded log, median of {STARTS}:", end=" ")
    print(f"{statistics.median(times):.0f} ms (from {min(times):.0f} to {max(times):.0f})")
    with forwarder(options, settings) as (process, _):
        print("idle memory on the embedded log:", idle_memory(process))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    path = lambda text: Path(text).resolve()
    parser.add_argument("--example", type=path, required=True, help="a Kubernetes manifest")
    parser.add_argument("--plain", required=True, help="the broker's port without TLS")
    parser.add_argument("--login", required=True, help="its port with TLS and SASL")
    parser.add_argument("--ca", type=path, required=True, help="its certificate")
    parser.add_argument("--image", type=path, help="the root in which the command runs")
    parser.add_argument("--measure", action="store_true", help="prints start time and memory")
    arguments = parser.parse_args()
    server = Server(("127.0.0.1", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    # A name, so that the image has to resolve one.
    url = f"http://localhost:{server.server_port}/"
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        forward(arguments, url)
        if arguments.measure:
            measure(url + "ignored")


if __name__ == "__main__":
    main()
