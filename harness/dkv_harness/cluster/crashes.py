"""Finds crashes: nodes that exited by themselves, and log lines that a healthy node never writes.

The functions do no I/O. They take the logs of the supervisor and the nodes, and return messages for the report. A
``Life`` is one run of a node's process, from start to exit.

Some injected faults are expected to make a node exit, such as a kill at a crash point or a failing disk. A node with
such a fault is called *armed*. An exit that the fault causes is not a crash, although a failed assertion always is.
Arming normally lasts until the process exits. But if the node cannot repair files that the testbed damaged, it stays
armed across restarts until it is replaced.
"""

import json
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from dkv.errors import NodeExit
from dkv_harness.errors import describe_exit

STOPPED = frozenset({0, -signal.SIGTERM, -signal.SIGKILL, 128 + signal.SIGTERM})
"""The exit codes that are expected of a node that was asked to stop.

0 is a clean exit. -SIGTERM means that the signal arrived before the node had installed its handler. -SIGKILL means that
the node was killed after the grace period. 128 + SIGTERM is how Java exits after SIGTERM.
"""
ASSERTION = "AssertionError"
CONNECTION_ERROR = '"connection_errors":'
"""The text that identifies the log line which dkv writes when ``dkv_connection_errors_total`` increases.

The log is used because the metric is lost when the node is killed.
"""
DAMAGE = "damage"
REPLACED = "replaced"
DISK_ERRORS = "disk errors"
"""A reason why a node may exit (``Armed.by``): its disk failed or is full.

It is used for a system whose reaction to disk errors is unknown, so any exit code is accepted.
"""
LEAVING = "leaving"
"""A reason why a node may exit (``Armed.by``): it was asked to leave the cluster, or is being removed.

From then on, an exit with code 0 is not a crash.
"""
NO_ROOM = b"dkv: no room on the disk"

Sign = Callable[[str], str | None]
"""Takes a log line, and returns the problem that it shows, or None for a normal line."""


@dataclass(frozen=True, slots=True)
class Exits:
    """Describes which exits of a system's nodes are not crashes."""

    stopped: frozenset[int] = STOPPED
    """The exit codes of a node that was asked to stop."""
    usual: frozenset[int] = frozenset()
    """The exit codes with which a node may end at any time."""
    farewell: bytes | None = None
    """The log text that shows that an exit with code 0 was intended.

    A node logs it when it stops because of a signal, or because it left the cluster or was removed.
    """
    advice: str = ""
    """Advice for the user, which is appended to the crash message if a node unexpectedly exits with code 0."""
    stop_advice: str = ""
    """Appended to the report of a wrong exit code after SIGTERM."""


DKV_EXITS = Exits(farewell=b"stopping: ")


@dataclass(frozen=True, slots=True)
class Life:
    """One process of a node, from its start to its exit.

    ``start`` and ``end`` are byte offsets in the node's log; ``end`` is None while it runs. ``asked`` is the last
    action requested for the process: "start", "stop" or "kill".
    """

    node: str
    start: int
    end: int | None = None
    exit_code: int | None = None
    asked: str = "start"
    ended_s: float = 0.0
    """The wall-clock time of the exit."""
    is_service: bool = False
    """Whether the process is a user's service. It has crashed whenever it ends unasked, and its log is not judged."""


@dataclass(frozen=True, slots=True)
class Armed:
    """Records that a node is allowed to exit by itself, because an injected fault or a removal may cause that.

    ``at`` is the byte offset in the node's log from which this applies. ``by`` is the cause: "points" (a crash point),
    "disk" (I/O errors), "full" (a full disk), DISK_ERRORS, LEAVING or DAMAGE. A later record with REPLACED ends the
    effect of a record with DAMAGE.
    """

    node: str
    at: int
    by: str


def lives(supervisor_log: str) -> list[Life]:
    """Return a ``Life`` for each node process that has exited according to the supervisor's log, in order of exit."""
    found = []
    for line in supervisor_log.splitlines():
        event = _document(line)
        if event is not None and event.get("event") == "ended" and "log_end" in event:
            facts = event["node"], event["log_start"], event["log_end"], event["exit_code"], str(event["asked"])
            found.append(Life(*facts, ended_s=event.get("ts", 0.0), is_service=event.get("is_service", False)))
    return found


class Crash(NamedTuple):
    """An exit that nobody asked for. ``at_s`` is a wall-clock time."""

    node: str
    at_s: float
    how: str
    log_end: int | None = None
    """The size of the node's log at the crash."""
    is_service: bool = False


def since(supervisor_log: str, from_s: float, exits: Exits) -> list[Crash]:
    """Return the node crashes after the time ``from_s``, using only the supervisor's log.

    It assumes that no fault was injected that allows a node to exit by itself.
    """
    ended = [life for life in lives(supervisor_log) if life.ended_s >= from_s]
    endings = ((life, _ending(life, set(), exits)) for life in ended)
    return [Crash(life.node, life.ended_s, how, life.end, life.is_service) for life, how in endings if how]


def with_the_living(over: Sequence[Life], nodes: Iterable[str]) -> list[Life]:
    """Return the records of exited processes (``over``), plus a record of the current process of each node in
    ``nodes``.

    Each added ``Life`` covers the part of the node's log that follows the node's last exit.
    """
    ends = {life.node: life.end or 0 for life in over}
    return [*over, *(Life(node, ends.get(node, 0)) for node in nodes)]


def sentences(life: Life, log: bytes, armed: Sequence[Armed], sign: Sign, exits: Exits = DKV_EXITS) -> Iterator[str]:
    """Yield error messages about one run of a node's process (``life``).

    There is one message if the process exited unexpectedly, and one for the first log line in which ``sign`` finds a
    problem.
    """
    if life.is_service:
        if (ending := _ending(life, set(), exits)) is not None:
            yield f"{life.node} {ending}"
        return
    by = {arm.by for arm in armed if arm.node == life.node and _covers(life, arm.at)}
    had_no_room = "full" in by and life.exit_code == NodeExit.REFUSED and NO_ROOM in log[life.start : life.end]
    may_end = DISK_ERRORS in by or is_damaged(life, armed)
    leaves_at = [arm.at for arm in armed if arm.node == life.node and arm.by == LEAVING]
    was_sent_away = any(life.end is None or at <= life.end for at in leaves_at)
    has_left = life.exit_code == 0 and (
        was_sent_away or (exits.farewell is not None and exits.farewell in log[life.start : life.end])
    )
    if not (had_no_room or may_end or has_left) and (ending := _ending(life, by, exits)) is not None:
        yield f"{life.node} {ending}"
    for line in log[life.start : life.end].decode(errors="replace").splitlines():
        wrong = sign(line)
        if wrong is not None and not (
            ("disk" in by or may_end) and ASSERTION not in wrong and CONNECTION_ERROR not in line
        ):
            yield f"{life.node} logged: {wrong}"
            return


def is_damaged(life: Life, armed: Iterable[Armed]) -> bool:
    """Whether this incarnation of the node started on files that the testbed had damaged, which may make it exit."""
    causes = [
        arm.by for arm in armed if arm.node == life.node and arm.by in (DAMAGE, REPLACED) and arm.at <= life.start
    ]
    return causes[-1:] == [DAMAGE]


def _covers(life: Life, at: int) -> bool:
    return life.start <= at and (life.end is None or at <= life.end)


def _ending(life: Life, by: set[str], exits: Exits) -> str | None:
    if life.is_service:
        return f"ended {describe_exit(life.exit_code)} by itself" if life.asked == "start" else None
    if life.exit_code is None or life.exit_code in exits.usual or life.asked == "kill":
        return None
    if life.asked == "stop":
        asked = "when it was asked to stop" + (f" ({exits.stop_advice})" if exits.stop_advice else "")
        return None if life.exit_code in exits.stopped else f"ended {describe_exit(life.exit_code)} {asked}"
    if (life.exit_code == -signal.SIGKILL and "points" in by) or (life.exit_code == NodeExit.BROKEN and "disk" in by):
        return None
    advice = f" ({exits.advice})" if exits.advice and life.exit_code == 0 else ""
    return f"ended {describe_exit(life.exit_code)} by itself{advice}"


def dkv_sign(line: str) -> str | None:
    """Return the problem that a line of dkv's log shows, or None if the line is normal.

    Only tracebacks, lines of level critical, and the last message of a failing node count as problems.
    """
    fields = _document(line)
    if fields is None:
        return line.strip() if any(pattern in line for pattern in _CRASH_PATTERNS) else None
    if "traceback" in fields:
        return f"{fields.get('event')}: {str(fields['traceback']).strip().splitlines()[-1]}"
    return str(fields.get("event")) if fields.get("level") == "critical" else None


def etcd_sign(line: str) -> str | None:
    """Return the problem that a line of etcd's log shows, or None. Panics and fatal errors count, also those of Go."""
    fields = _document(line)
    if fields is None:
        return line.strip() if line.startswith(("panic:", "fatal error:")) else None
    return str(fields.get("msg")) if fields.get("level") in ("panic", "dpanic", "fatal") else None


_CRASH_PATTERNS = ("dkv: this node is broken", "Traceback (most recent call last)", ASSERTION, "Fatal Python error")


def _document(line: str) -> dict[str, Any] | None:
    try:
        found = json.loads(line)
    except ValueError:
        return None
    return found if isinstance(found, dict) else None
