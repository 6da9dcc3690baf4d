"""Moves nodes of a test to new addresses."""

import json
from typing import Any

from tests.system.processes import Process, Start
from tests.waiting import eventually


def move(start: Start, node: Process, *flags: str, wait: bool = True) -> Process:
    """Restart a node at new addresses. It may have been stopped already."""
    node.end()
    (node.directory / node.name / "ports.json").unlink()
    moved = start(node.name, *flags, wait=wait)
    assert moved.ready.get("raft") != node.ready["raft"]
    return moved


def wait_recorded(peer: Process, moved: Process) -> None:
    """Wait until ``peer`` has saved the last move of the node ``moved``, as that node has announced it."""

    def last_move(node: Process) -> Any:
        members = node.ask("GET", "/nodes").json["members"]
        return next(member["last_move"] for member in members if member["id"] == moved.name)

    def saved() -> Any:
        file = peer.directory / peer.name / "moves.json"
        return json.loads(file.read_text())["moves"].get(identity) if file.exists() else None

    identity = moved.ask("GET", "/status").json["identity"]
    eventually(lambda: (last_move(moved) or {}).get("raft"), moved.ready["raft"])
    eventually(lambda: saved() == last_move(moved), True)
