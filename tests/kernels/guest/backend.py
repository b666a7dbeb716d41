"""A backend: `GET /N` returns N bytes, `GET /slow/N` lasts N seconds, and datagrams are echoed.

Both HTTP responses carry the checksum of the body in a header.
"""

import hashlib
import random
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

CHUNK = 20_000  # bytes that a slow response sends every 0.2 seconds


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        words = self.path.strip("/").split("/")
        if words == ["healthz"]:
            return self.respond(b"fine\n", len(b"fine\n"), 0)
        if words[0] == "slow":
            body = random.Random(1).randbytes(int(words[1]) * 5 * CHUNK)
            return self.respond(body, CHUNK, 0.2)
        self.respond(random.Random(2).randbytes(int(words[0])), 1 << 20, 0)

    def respond(self, body, chunk, pause):
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Checksum", hashlib.sha256(body).hexdigest())
        self.end_headers()
        for at in range(0, len(body), chunk):
            self.wfile.write(body[at : at + chunk])
            time.sleep(pause)

    def log_message(self, *_):
        pass


def echo(address):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(address)
        while True:
            data, sender = server.recvfrom(65536)
            server.sendto(data, sender)


here = (sys.argv[1], int(sys.argv[2]))
threading.Thread(target=echo, args=(here,), daemon=True).start()
ThreadingHTTPServer(here, Handler).serve_forever()
