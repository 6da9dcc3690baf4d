"""A leaderless replicated store with two deliberate bugs: python tinystore.py ADDRESS DIRECTORY ALL,ADDRESSES

Clients GET and PUT /kv/KEY at any node. That node first reads the key's copies from a quorum. It then writes to a
quorum: the new value for a PUT, or the newest copy that it read for a GET. This is the algorithm of Attiya, Bar-Noy and
Dolev.
"""

import json
import sqlite3
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import TCPServer
from typing import Any

ADDRESS = sys.argv[1]
DIRECTORY = sys.argv[2]
NODES = sys.argv[3].split(",")
QUORUM = len(NODES) // 2
PEER_TIMEOUT_S = 0.3

Copy = list[Any]
"""A node's copy of a key: a version counter, a random text that orders writes with equal counters, and the value."""
ABSENT: Copy = [0, "", None]

lock = threading.Lock()
database = sqlite3.connect(f"{DIRECTORY}/data.db", check_same_thread=False)
database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL")
database.execute("CREATE TABLE IF NOT EXISTS copies (key PRIMARY KEY, copy)")


def merge(key: str, offered: Copy) -> Copy:
    """Keep the newer of this node's copy and the offered one, and return it."""
    with lock, database:
        row = database.execute("SELECT copy FROM copies WHERE key = ?", [key]).fetchone()
        own = json.loads(row[0]) if row else ABSENT
        if offered > own:
            database.execute("REPLACE INTO copies VALUES (?, ?)", [key, json.dumps(offered)])
        return max(own, offered)


def merge_everywhere(key: str, offered: Copy) -> Copy | None:
    """Merge ``offered`` into every node's copy of the key. Return the newest copy, or None if no quorum answers."""

    def merge_at(node: str) -> Copy | None:
        if node == ADDRESS:
            return merge(key, offered)
        with (
            suppress(OSError, HTTPException, ValueError),
            closing(HTTPConnection(node, timeout=PEER_TIMEOUT_S)) as peer,
        ):
            peer.request("POST", key, json.dumps(offered))
            return json.load(peer.getresponse())
        return None

    with ThreadPoolExecutor(len(NODES)) as pool:
        copies = [copy for copy in pool.map(merge_at, NODES) if copy]
    return max(copies) if len(copies) >= QUORUM else None


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        newest = merge_everywhere(self.path, ABSENT)
        if newest and merge_everywhere(self.path, newest):
            self.reply(200, newest[2])
        else:
            self.reply(503, "no quorum")

    def do_PUT(self) -> None:
        value = self.body()
        newest = merge_everywhere(self.path, ABSENT)
        if not newest:
            self.reply(503, "no quorum, nothing was written")
        elif merge_everywhere(self.path, [newest[0] + 1, uuid.uuid4().hex, value]):
            self.reply(200, value)
        else:
            self.reply(504, "no quorum, some nodes may have the value")

    def do_POST(self) -> None:
        self.reply(200, merge(self.path, self.body()))

    def body(self) -> Any:
        return json.loads(self.rfile.read(int(self.headers["Content-Length"])))

    def reply(self, status: int, document: Any) -> None:
        body = json.dumps(document).encode()
        with suppress(ConnectionError):
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def server_bind(self) -> None:
        TCPServer.server_bind(self)  # HTTPServer would first wait for a DNS lookup of its own address.


host, port = ADDRESS.split(":")
Server((host, int(port)), Handler).serve_forever()
