"""Stores each key's values in the file `applied`, with the offset check that the guide describes.

Requests wait while the store has as many values as the file `limit` says, so that the test can kill
either side while requests are running.
"""
import os
import threading
import time

from server import serve

lock = threading.Lock()
journal = open("applied", "a+")
journal.seek(0)
lines = journal.readlines()
if lines and not lines[-1].endswith("\n"):  # A kill cut the last write short.
    journal.truncate(os.path.getsize("applied") - len(lines.pop()))
last_offsets = {(key, partition): int(offset) for key, partition, offset, _ in map(str.split, lines)}


def limit():
    with open("limit") as file:
        return int(file.read() or 0)


def receive(headers, body):
    key, partition = headers["keylane-key"], headers["keylane-partition"]
    offset = int(headers["keylane-offset"])
    with lock:
        if offset > last_offsets.get((key, partition), -1):
            while len(lines) >= limit():
                time.sleep(0.005)
            lines.append(f"{key} {partition} {offset} {body.decode()}\n")
            journal.write(lines[-1])
            journal.flush()
            last_offsets[key, partition] = offset
    time.sleep(0.002)  # A kill now loses the response, but not the value.
    return 200, ""


serve(receive)
