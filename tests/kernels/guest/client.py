"""A client behind the other card: `fetch URL` checks a body's checksum, `echo ADDRESS PORT` sends datagrams.

On failure, the last line of output describes the error.
"""

import hashlib
import os
import socket
import sys
import time
import urllib.request

CLIENT = "10.0.2.1"
DATAGRAMS = 50


def fetch(url):
    started = last = time.monotonic()
    got, longest, checksum = 0, 0.0, hashlib.sha256()
    try:
        # Longer than the pause that any restart may cause.
        with urllib.request.urlopen(url, timeout=90) as response:
            wanted = response.headers["X-Checksum"]
            while chunk := response.read1(65536):
                now = time.monotonic()
                longest, last = max(longest, now - last), now
                checksum.update(chunk)
                got += len(chunk)
    except OSError as error:
        sys.exit(f"{url} ended after {got} bytes and {time.monotonic() - started:.1f} s: {error}")
    took = time.monotonic() - started
    if checksum.hexdigest() != wanted:
        sys.exit(f"{url}: wrong checksum after {got} bytes and {took:.1f} s")
    print(f"{url}: {got} bytes in {took:.1f} s, correct checksum, longest pause {longest:.1f} s")


def echo(address, port):
    echoed = 0
    for number in range(DATAGRAMS):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.bind((CLIENT, 20_000 + number // 10))
            client.settimeout(3)
            data = os.urandom(1 + number * 7)
            client.sendto(data, (address, int(port)))
            try:
                echoed += client.recv(65536) == data
            except TimeoutError:
                pass
    if echoed != DATAGRAMS:
        sys.exit(f"UDP: only {echoed} of {DATAGRAMS} datagrams were echoed")
    print(f"UDP: {echoed} of {DATAGRAMS} datagrams were echoed")


{"fetch": fetch, "echo": echo}[sys.argv[1]](*sys.argv[2:])
