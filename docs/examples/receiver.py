"""An HTTP server for `keylane forward` that applies each message to PostgreSQL exactly once."""
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from psycopg_pool import ConnectionPool

TABLE = """CREATE TABLE IF NOT EXISTS applied (
    id uuid PRIMARY KEY, at timestamptz NOT NULL DEFAULT now())"""
# A concurrent duplicate waits here until the first transaction has ended.
CLAIM = "INSERT INTO applied (id) VALUES (%s) ON CONFLICT DO NOTHING RETURNING id"


class Rejected(Exception):
    """Rolls the transaction back, and dead-letters the message."""


def serve(apply):
    """Calls apply(db, headers, body) for each new message, in the transaction that stores its id."""
    pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=16, open=True)
    with pool.connection() as db:
        db.execute(TABLE)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            length = int(self.headers.get("content-length", 0))
            body = self.rfile.read(length)
            if len(body) < length:
                return  # The forwarder was killed.
            reason = b""
            try:
                with pool.connection() as db:  # Commits at the end, unless there is an exception.
                    if db.execute(CLAIM, [self.headers["keylane-origin-id"]]).fetchone():
                        apply(db, self.headers, body)
                self.send_response(200)
            except Rejected as error:
                reason = str(error).encode()
                self.send_response(422)
            self.send_header("content-length", len(reason))
            self.end_headers()
            self.wfile.write(reason)

    ThreadingHTTPServer.request_queue_size = 512
    ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", 8400))), Handler).serve_forever()
