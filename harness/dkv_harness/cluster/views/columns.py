"""The columns of the table of nodes. ``status`` and ``top`` each show a selection of them. This module does no I/O.

To add a column, give ``NodeRow`` a field, fill it in ``node_row``, and add its cell to ``CELLS``.
"""

from collections.abc import Callable, Sequence

import msgspec
from rich.cells import cell_len

from dkv_harness.survey.gossip import described
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Member, State, Survey

NONE = "–"


class NodeRow(msgspec.Struct, frozen=True):
    """The data of one node's row in the status table.

    ``state`` is the state of the node's process, and ``gossip`` is how the other nodes see it. If the node did not
    report a status, ``term`` is None, and the log indexes ``commit`` and ``applied`` are meaningless.
    """

    name: str
    rest: str
    url: str
    state: str
    role: str
    gossip: str
    term: int | None
    lag: int | None
    commit: int
    applied: int
    pid: int | None
    memory_bytes: int | None
    cpu_percent: float | None


def node_row(survey: Survey, member: Member) -> NodeRow:
    status = member.status or NodeStatus()
    return NodeRow(
        name=member.name,
        rest=member.rest,
        url=member.url,
        state=member.state.value,
        role=survey.role(member) or ("no answer" if member.state is State.RUNNING else ""),
        gossip=described(member.gossip),
        term=status.term if member.status else None,
        lag=survey.lag(member),
        commit=status.commit_index,
        applied=status.applied_index,
        pid=member.pid,
        memory_bytes=member.memory_bytes,
        cpu_percent=member.cpu_percent,
    )


def _number(number: float | None, unit: str = "", scale: int = 1) -> str:
    return NONE if number is None else f"{number / scale:.0f}{unit}"


NUMBERS: dict[str, Callable[[NodeRow], str]] = {
    "term": lambda row: _number(row.term),
    "commit": lambda row: _number(None if row.term is None else row.commit),
    "applied": lambda row: _number(None if row.term is None else row.applied),
    "lag": lambda row: _number(row.lag),
    "pid": lambda row: _number(row.pid),
    "memory": lambda row: _number(row.memory_bytes, " MiB", 2**20),
    "cpu": lambda row: _number(row.cpu_percent, " %"),
}
"""The columns that are aligned right."""
CELLS: dict[str, Callable[[NodeRow], str]] = {
    "name": lambda row: row.name,
    "state": lambda row: row.state,
    "role": lambda row: row.role or NONE,
    "gossip": lambda row: row.gossip or NONE,
    "url": lambda row: row.url,
    "address": lambda row: row.rest,
    **NUMBERS,
}
"""Every column by its title, with the function that formats its cell."""


def padded(title: str, text: str, sizes: dict[str, int]) -> str:
    """Pad a cell to the width of its column. Numbers are aligned right."""
    room = " " * (sizes[title] - cell_len(text))
    return room + text if title in NUMBERS else text + room


def service_lines(services: Sequence[NodeRow]) -> list[str]:
    """Return the heading and the rows of the table of services."""
    titles = {"name": "service", "state": "state", "memory": "memory", "cpu": "cpu", "url": "url"}
    rows = [titles, *({column: CELLS[column](service) for column in titles} for service in services)]
    sizes = {column: max(cell_len(row[column]) for row in rows) for column in titles}
    return ["   ".join(padded(column, row[column], sizes) for column in titles).rstrip() for row in rows]
