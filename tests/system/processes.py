"""Nodes as processes of a test: what they print, what they answer, how they end."""

import http.client
import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from tests.waiting import eventually

PATIENCE_S = 60.0


class Reply:
    """Status, headers and JSON of one answer."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.headers = response.headers
        content = response.read()
        self.json: Any = json.loads(content) if content else None


class Process:
    """One ``dkv serve``. ``ready`` is its ready line."""

    def __init__(
        self,
        directory: Path,
        name: str,
        *flags: str,
        rest: str = "127.0.0.1:0",
        profile: str = "local",
        own_session: bool = False,
    ) -> None:
        self.directory = directory
        self.name = name
        self.log = (directory / f"{name}.log").open("ab")
        command = [sys.executable, "-m", "dkv", "serve", "--id", name, "--rest", rest, "--raft", "127.0.0.1:0"]
        command += ["--gossip", "127.0.0.1:0", "--gossip-profile", profile]
        command += ["--data-dir", str(directory / name), *flags]
        self.child = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=self.log, text=True, start_new_session=own_session
        )
        self.ready: dict[str, Any] = {}
        self.headers: dict[str, str] = {}

    def wait_ready(self) -> Process:
        return self._wait_event("ready")

    def wait_damaged(self) -> Process:
        """``ready`` is that line then, which has ``rest`` too."""
        return self._wait_event("damaged")

    def wait_duplicate(self, *, after_ready: bool = False) -> Process:
        """``after_ready``: it may report that it is ready before its peers have told it that it is a copy."""
        return self._wait_event("duplicate", *["ready"] * after_ready)

    def _wait_event(self, event: str, *skipped: str) -> Process:
        assert self.child.stdout is not None
        line = self.child.stdout.readline()
        assert line, f"{self.name} ended with {self.child.wait()}:\n{self.output()[-3000:]}"
        self.ready = json.loads(line)
        if self.ready["event"] in ("fault_port", *skipped):
            return self._wait_event(event, *skipped)
        assert self.ready["event"] == event, self.ready
        return self

    def output(self) -> str:
        return (self.directory / f"{self.name}.log").read_text()

    def connect(self) -> tuple[http.client.HTTPConnection, dict[str, str]]:
        """A new connection, and the headers that its requests need."""
        return http.client.HTTPConnection(self.ready["rest"], timeout=PATIENCE_S), dict(self.headers)

    def ask(self, method: str, path: str, body: Any = None) -> Reply:
        connection, headers = self.connect()
        try:
            headers["Content-Type"] = "application/json"
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            return Reply(connection.getresponse())
        finally:
            connection.close()

    def settled(self, method: str, path: str, body: Any = None) -> Reply:
        """As ``ask``, until it is not told to ask again: an election may be in the way, whenever this machine was."""
        replies: list[Reply] = []

        def put_off() -> bool:
            replies.append(self.ask(method, path, body))
            return isinstance(replies[-1].json, dict) and bool(replies[-1].json.get("retryable"))

        eventually(put_off, False)
        return replies[-1]

    def put(self, key: str, value: str) -> Reply:
        """At whichever node leads."""
        reply = self.settled("PUT", f"/v1/kv/{key}?forward=1", value)
        assert reply.status == 200, reply.json
        return reply

    def get(self, key: str) -> Any:
        reply = self.settled("GET", f"/v1/kv/{key}")
        assert reply.status == 200, reply.json
        return reply.json["val"]

    def gossip(self) -> dict[str, str]:
        """Name → status, as it sees the members and whoever else is there."""
        nodes = self.ask("GET", "/nodes").json
        members = {each["id"]: each["gossip"]["status"] for each in nodes["members"] if each["gossip"]}
        return {**members, **{each["name"]: each["status"] for each in nodes["others"]}}

    def leader(self) -> str | None:
        """Its name, by this node's word; None during an election."""
        leader = self.ask("GET", "/status").json["leader"]
        return None if leader is None else str(leader["id"])

    def voters(self) -> list[str]:
        return sorted(self.ask("GET", "/nodes").json["voters"])

    def end(self, number: int = signal.SIGTERM) -> int:
        self.child.send_signal(number)
        return self.wait()

    def wait(self) -> int:
        code = self.child.wait(PATIENCE_S)
        self.close()
        return code

    def close(self) -> None:
        if self.child.poll() is None:
            self.child.kill()
            self.child.wait()
        assert self.child.stdout is not None
        self.child.stdout.close()
        self.log.close()


Start = Callable[..., Process]
"""``start(name, *flags, wait=True)``: a running node."""


def with_root_token(start: Start, directory: Path) -> Start:
    """Return a ``start`` whose nodes require a token, and whose requests carry it."""
    token = "a-root-token-of-sufficient-length"
    (directory / "root.token").write_text(token)

    def start_with_token(name: str, *flags: str, **more: Any) -> Process:
        process = start(name, "--token-file", str(directory / "root.token"), *flags, **more)
        process.headers["Authorization"] = f"Bearer {token}"
        return process

    return start_with_token


def leading(nodes: Iterable[Any]) -> Any:
    """Who leads, once all of them agree on that."""
    by_name = {node.name: node for node in nodes}
    found: list[set[str | None]] = []

    def agreed() -> bool:
        found.append({node.leader() for node in by_name.values()})
        return len(found[-1]) == 1 and found[-1] <= by_name.keys()

    eventually(agreed, True)
    return by_name[str(found[-1].pop())]


def cluster(start: Start, count: int, *flags: str) -> list[Process]:
    founder = start("n1", *flags)
    told = ("--join", founder.ready["gossip"], *flags)
    joiners = [start(f"n{number}", *told, wait=False) for number in range(2, count + 1)]
    nodes = [founder, *(joiner.wait_ready() for joiner in joiners)]
    for node in nodes:
        eventually(node.voters, [f"n{number}" for number in range(1, count + 1)])
    return nodes
