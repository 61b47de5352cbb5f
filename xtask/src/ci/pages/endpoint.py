"""The endpoint of the production guide: it fails order C, and prints the events that it accepts."""
import json, os, sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Endpoint(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        fails = json.loads(body)["order"] == "C"
        if not fails:
            os.write(1, body + b"\n")
        self.send_response(500 if fails else 204)
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Endpoint)
print("listening", file=sys.stderr, flush=True)
server.serve_forever()
