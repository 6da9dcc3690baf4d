"""An HTTP key-value server that is based on PySyncObj's own example, and uses the library with its defaults.

It uses the library's replicated dictionary, thread and journal. It adds a compare-and-set and a read that goes through
the log. Unlike the example, it replies only once a command is committed, not when it is submitted.

Durability is whatever PySyncObj provides. Its journal is a memory map that is never flushed. So acknowledged writes
survive ``kill -9`` of all processes, but may be lost in a power failure.
"""

import argparse
import hashlib
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.batteries import ReplDict

COMMIT_S = 5.0
"""How long a command may take to commit before it is answered with 504."""
BACKLOG = 1_024
LEADER = 2
"""The value of ``state`` in PySyncObj's status that means that the node is the leader."""
REFUSALS = (FAIL_REASON.QUEUE_FULL, FAIL_REASON.MISSING_LEADER)
"""The failures after which the command is certainly in no node's log. After any other, its outcome is unknown."""
REASONS = {number: name for name, number in vars(FAIL_REASON).items() if name.isupper()}


class Values(ReplDict):  # type: ignore[misc]
    """PySyncObj's replicated dictionary, extended by two commands."""

    @replicated  # type: ignore[untyped-decorator]
    def read(self, key: str) -> Any:
        return self.get(key)

    @replicated  # type: ignore[untyped-decorator]
    def cas(self, key: str, old: str | None, value: str) -> bool:
        if self.get(key) != old:
            return False
        self.rawData()[key] = value
        return True


class Store:
    """A blocking interface to PySyncObj's ``SyncObj`` and its replicated dictionary."""

    def __init__(self, own: str, others: list[str], data_dir: Path, settings: dict[str, Any]) -> None:
        conf = SyncObjConf(journalFile=str(data_dir / "journal"), fullDumpFile=str(data_dir / "dump"), **settings)
        self._values = values = Values()
        self._raft = SyncObj(own, others, conf, consumers=[values])
        self._commands = {"set": values.set, "read": values.read, "cas": values.cas, "delete": values.pop}

    def commit(self, command: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Commit a command, and return the reply's status and body: 503 if it had no effect, 504 if that is unknown."""
        ended = threading.Event()
        outcomes = list[tuple[Any, int]]()

        def end(result: Any, error: int) -> None:
            outcomes.append((result, error))
            ended.set()

        arguments = [command[name] for name in ("key", "old", "val") if name in command]
        self._commands[command["cmd"]](*arguments, callback=end)
        if not ended.wait(COMMIT_S):
            return 504, {"error": "TIMEOUT"}
        result, error = outcomes[0]
        if error == FAIL_REASON.SUCCESS:
            return 200, {"val": result}
        return 503 if error in REFUSALS else 504, {"error": REASONS[error]}

    def get(self, key: str) -> str | None:
        """Return the value in this node's own copy."""
        value: str | None = self._values.get(key)
        return value

    def status(self) -> dict[str, Any]:
        """Return this node's role, leader, term and indexes."""
        status = self._raft.getStatus()
        return {
            "leads": status["state"] == LEADER,
            "leader": str(status["leader"] or ""),
            "term": status["raft_term"],
            "commit": status["commit_idx"],
            "applied": status["last_applied"],
        }

    def digest(self) -> dict[str, Any]:
        """Return the applied index and a hash of the data. They are consistent only while nothing is written."""
        content = json.dumps(self._values.rawData().copy(), sort_keys=True).encode()
        return {"applied": self._raft.raftLastApplied, "hash": hashlib.sha256(content).hexdigest()[:12]}


class Server(ThreadingHTTPServer):
    """The HTTP server, with a thread for each connection as in PySyncObj's own example."""

    daemon_threads = True
    request_queue_size = BACKLOG

    def __init__(self, address: tuple[str, int], store: Store) -> None:
        self.store = store
        super().__init__(address, Handler)

    def server_bind(self) -> None:
        """Bind without the DNS lookup of its own address that HTTPServer would wait for."""
        TCPServer.server_bind(self)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore connection errors, whose tracebacks would hide PySyncObj's own messages in the log."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class Handler(BaseHTTPRequestHandler):
    """Handles ``POST /`` with {cmd, key, val}, ``GET /status`` and ``GET /digest``."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def do_GET(self) -> None:
        """Reply with the digest for ``/digest``, and with the status for any other path."""
        self._reply(200, self.server.store.digest() if self.path == "/digest" else self.server.store.status())

    def do_POST(self) -> None:
        """Run a command. ``get`` is answered from this node's own copy; every other command goes through the log."""
        command = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if command["cmd"] == "get":
            value = self.server.store.get(command["key"])
            self._reply(404 if value is None else 200, {"val": value})
            return
        self._reply(*self.server.store.commit(command))

    def _reply(self, status: int, document: dict[str, Any]) -> None:
        body = json.dumps(document).encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    """Run a node until it is killed."""
    parser = argparse.ArgumentParser(prog="dkv_harness.systems.pysyncobj_node")
    for flag in ("--rest", "--raft", "--data-dir"):
        parser.add_argument(flag, required=True)
    for flag in ("--peer", "--setting"):
        parser.add_argument(flag, action="append", default=[])
    args = parser.parse_args()
    settings = {name: json.loads(value) for name, value in (setting.split("=", 1) for setting in args.setting)}
    store = Store(args.raft, args.peer, Path(args.data_dir), settings)
    host, _, port = args.rest.rpartition(":")
    Server((host, int(port)), store).serve_forever()


if __name__ == "__main__":
    main()
