"""A PostgreSQL server, and a client whose connections never reconnect."""

import shutil
import signal
import socket
import struct
import subprocess
from contextlib import ExitStack
from pathlib import Path

from machines import Lan, accepts, run, stop, wait_until

PORT = 5432
PROTOCOL_VERSION = 3 << 16


def serve(cleanup: ExitStack, lan: Lan, address: str) -> None:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent
    data = lan.work / "postgres"
    data.mkdir()
    shutil.chown(data, "nobody")
    inside = ["ip", "netns", "exec", lan.attach(cleanup, "db", address)]
    inside += ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups", "env", "-C", str(data)]
    run(*inside, programs / "initdb", "--no-sync", "--auth=trust", "--username=postgres", data)
    (data / "pg_hba.conf").write_text("host all all 192.0.2.0/24 trust\n")
    options = ["-D", str(data), "-h", address, "-k", "", "-N", "250", "-F", "--log_min_messages=panic"]
    server = subprocess.Popen([*inside, programs / "postgres", *options], start_new_session=True)
    cleanup.callback(stop, server, signal.SIGINT)
    wait_until("PostgreSQL listens", lambda: accepts(address, PORT))


class Connection:
    def __init__(self, address: str) -> None:
        self.stream = socket.create_connection((address, PORT), timeout=60).makefile("rwb")
        self.exchange(b"", struct.pack("!I", PROTOCOL_VERSION) + b"user\0postgres\0\0")

    def query(self, sql: str) -> str:
        """Returns the only value of the result."""
        return self.exchange(b"Q", sql.encode() + b"\0")

    def exchange(self, kind: bytes, body: bytes) -> str:
        self.stream.write(kind + struct.pack("!I", len(body) + 4) + body)
        self.stream.flush()
        value = ""
        while header := self.stream.read(5):
            kind, length = struct.unpack("!cI", header)
            body = self.stream.read(length - 4)
            if kind == b"E":
                raise ConnectionError(f"PostgreSQL reports {body!r}")
            if kind == b"D":
                # The number of columns and the length of the value come first.
                value = body[6:].decode()
            if kind == b"Z":
                return value
        raise ConnectionError("the connection was closed")
