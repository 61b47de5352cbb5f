"""Serves POST requests on the listening socket that is standard input.

The test keeps that socket open, so a restarted receiver gets the same port.
"""
import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def serve(receive):
    """Calls receive(headers, body), which returns the status and the body of the response."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self):
            length = int(self.headers["content-length"])
            body = self.rfile.read(length)
            if len(body) < length:
                return  # The sender was killed.
            status, text = receive(dict(self.headers), body)
            self.send_response(status)
            self.send_header("content-length", len(text.encode()))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(None, Handler, bind_and_activate=False)
    server.socket = socket.socket(fileno=0)
    server.handle_error = lambda *_: None  # Connections break when the sender is killed.
    server.serve_forever()
