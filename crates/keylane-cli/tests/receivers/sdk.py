"""Verifies requests with the Standard Webhooks library, and parses them with the CloudEvents SDK.

Arguments: the signing secret. Appends each event to the file `events`; rejects what a library refuses.
"""
import json
import sys

from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from cloudevents.core.formats.json import JSONFormat
from standardwebhooks import Webhook

from server import serve

journal = open("events", "ab", buffering=0)


def receive(headers, body):
    try:
        Webhook(sys.argv[1]).verify(body, headers, json_parse=False)
        if headers.get("content-type") == "application/cloudevents-batch+json":
            # The SDK has no reader for a whole batch.
            events = [JSONFormat().read(None, json.dumps(event)) for event in json.loads(body)]
        else:
            events = [from_http_event(HTTPMessage(headers, body))]
    except Exception as error:
        return 400, repr(error)
    for event in events:
        data = event.get_data()
        fields = {**event.get_attributes(), "data": data.decode() if isinstance(data, bytes) else data}
        journal.write(json.dumps(fields, default=str).encode() + b"\n")
    return 200, ""


serve(receive)
