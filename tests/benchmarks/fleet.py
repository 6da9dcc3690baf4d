"""What a fleet that follows one large value costs a node: ``python -m tests.benchmarks.fleet``.

Three nodes run with ``--production``. All readers wait for the value, or watch it, at the leader. It changes once. The
readers have small buffers, and are read in turn at the rate of one link that they share.
"""

import argparse
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from dkv.client import Client
from dkv.node.process import allow_open_files
from tests.benchmarks import callers

BUFFER_BYTES = 64 * 1024
READING_S_MAX = 300
LETTER = "~"
"""The new value consists of this, which is in no header."""


def connect(rest, tls, request):
    host, port = rest.split(":")
    sock = tls.wrap_socket(socket.socket(), server_hostname=host)
    sock.settimeout(60)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    sock.connect((host, int(port)))
    sock.sendall(request)
    sock.setblocking(False)
    return sock


def read_all(readers, value_bytes, bytes_per_s):
    """Return how many readers got the whole value."""
    missing = dict.fromkeys(readers, value_bytes)
    began = time.monotonic()
    served = total_bytes = 0
    while missing and time.monotonic() < began + READING_S_MAX:
        for reader in list(missing):
            try:
                data = reader.recv(BUFFER_BYTES)
            except ssl.SSLWantReadError:
                continue
            except OSError:
                data = b""
            total_bytes += len(data)
            missing[reader] -= data.count(LETTER.encode())
            if not data or not missing[reader]:
                served += not missing.pop(reader)
        time.sleep(max(0.01, began + total_bytes / bytes_per_s - time.monotonic()))
    return served


def measure(cluster, kind, options):
    leader = cluster.nodes()[0]
    credentials = cluster.credentials()
    tls = callers.tls_of(credentials)
    with Client(leader["rest"], timeout=60, **credentials) as client, ExitStack() as stack:
        revision = client.set("routes", "x" * options.bytes)
        at_rest_mib = callers.memory_mib(leader["pid"], "VmRSS")
        targets = {"waits": f"/v1/wait/routes?revision={revision}&timeout=600", "watches": "/v1/watch?key=routes"}
        request = callers.head_of(f"GET {targets[kind]}", credentials)
        with ThreadPoolExecutor(8) as pool:
            connected = pool.map(lambda _: connect(leader["rest"], tls, request), range(options.readers))
            readers = [stack.enter_context(reader) for reader in connected]
        time.sleep(2)
        began = time.monotonic()
        client.set("routes", LETTER * options.bytes)
        return {
            "readers": f"{options.readers} {kind}",
            "served": read_all(readers, options.bytes, options.mbit * 1e6 / 8),
            "seconds": time.monotonic() - began,
            "elections": cluster.nodes()[0]["term"] - leader["term"],
            "at rest, MiB": at_rest_mib,
            "peak, MiB": callers.memory_mib(leader["pid"], "VmHWM"),
        }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--readers", type=int, default=2000)
    parser.add_argument("--bytes", type=int, default=1_000_000, help="the size of the value")
    parser.add_argument("--mbit", type=float, default=1000, help="the readers' link, in Mbit/s")
    options = parser.parse_args()
    allow_open_files()
    command = callers.node_command(None, "--on-slow-leader", "stay")  # A handover would count as an election.
    for number, kind in enumerate(("waits", "watches")):
        with callers.three_nodes("--production", "--node-command", command) as cluster:
            row = measure(cluster, kind, options)
        if not number:
            callers.print_header(*row)
        callers.print_row(*row.values())


if __name__ == "__main__":
    main()
