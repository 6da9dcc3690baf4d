"""The output of the subcommands: tables and sentences for a terminal, JSON lines for programs, and the nodes' logs.

rich's console is imported only for a terminal, because it takes a sixth of a command's time.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO

import msgspec
lazy from rich.cells import cell_len
lazy from rich.console import Console
lazy from rich.text import Text

from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.cluster import Say
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.views.columns import CELLS, node_row, padded, service_lines
from dkv_harness.cluster.views.placement import legend, lines, placement
from dkv_harness.errors import HarnessError
from dkv_harness.runtime.terminal import clean
from dkv_harness.survey.gossip import Stranger, described
from dkv_harness.survey.survey import Health, Member, State, Survey, health
from dkv_harness.survey.wording import document, headline, versions

_STATE_STYLE: dict[State, str] = {
    State.RUNNING: "",
    State.PAUSED: "yellow",
    State.STOPPED: "dim",
    State.KILLED: "red",
    State.DEAD: "bold red",
}
_HEALTH_STYLE = {
    Health.HEALTHY: "bold green",
    Health.DEGRADED: "bold yellow",
    Health.NO_LEADER: "bold red",
    Health.NO_QUORUM: "bold red",
    Health.DOWN: "bold red",
}
WIDE = 120
"""The width of running text if there is no terminal."""
ENDLESS = 1000
"""The line width for tables that are written to a file or a pipe. It is large enough that no cell is truncated."""
PROGRESS_VARIABLE = "DKV_HARNESS_PROGRESS"
"""The environment variable that makes a subcommand print progress messages even with ``-o json``.

``dkv-harness ui`` sets it for the subcommands that it runs.
"""
PROMOTE = "promote"
DECISIONS = 3
"""How many of the leader's automatic membership changes are shown. ``-o json`` lists all that the leader keeps."""
_COLUMNS = ("name", "state", "role", "gossip", "term", "commit", "applied", "lag", "pid", "memory", "cpu", "url")
_NARROW = (
    ("name", "state", "role", "gossip", "term", "lag", "address"),
    ("name", "state", "role", "gossip", "address"),
    ("name", "state", "role", "address"),
)
"""Smaller sets of columns for narrow terminals. Names and addresses are never cut."""
_GAP = "   "


class View:
    """The output of one command. With ``as_json``, stdout has one JSON document per line and nothing else."""

    def __init__(self, *, as_json: bool) -> None:
        self.as_json = as_json

    def done(
        self, sentences: Sequence[str], survey: Survey | None = None, broken: Broken | None = None, **fields: Any
    ) -> None:
        """Print the outcome of a command: the messages in ``sentences``, then the cluster's status (``survey``) if
        given.
        """
        if self.as_json:
            state = _state(survey, broken) if survey is not None else {}
            self.line({"ok": True, "done": list(sentences), **fields, **state})
            return
        for sentence in sentences:
            self.say(sentence)
        if survey is not None:
            self.survey(survey, broken)

    def survey(self, survey: Survey, broken: Broken | None = None) -> None:
        """Print the cluster's status: a summary line, the active faults, and a table row for each node."""
        if self.as_json:
            self.line(_state(survey, broken))
            return
        is_terminal = sys.stdout.isatty() or os.environ.get("FORCE_COLOR")
        console = Console(highlight=False) if is_terminal else None
        faults = [(sentence, "bold magenta") for sentence in broken.sentences()] if broken else []
        _print_lines(console, [(headline(survey), _HEALTH_STYLE[health(survey)]), *faults])
        _print_lines(console, _node_table(survey, console.width if console else ENDLESS), is_table=True)
        _print_lines(console, _details(survey))
        _print_lines(console, _service_table(survey), is_table=True)

    def failed(self, error: HarnessError) -> None:
        """Print an error: on stderr, or with ``-o json`` as a document on stdout."""
        if self.as_json:
            self.line({"ok": False, "error": str(error), "exit_code": error.exit_code})
        else:
            print(f"dkv-harness: {error}", file=sys.stderr)

    def say(self, sentence: str) -> None:
        """Print one message. With ``-o json``, print it as the JSON object ``{"event": message}``."""
        if self.as_json:
            self.line({"event": sentence})
        else:
            print(sentence, flush=True)

    def line(self, value: dict[str, Any]) -> None:
        """Print one JSON document."""
        print(json.dumps(value), flush=True)

    @contextmanager
    def progress(self) -> Iterator[Say]:
        """Show a spinner within the block, and yield a function that sets its text. Silent without a terminal."""
        if self.as_json and os.environ.get(PROGRESS_VARIABLE):
            yield lambda text: self.line({"progress": text})
            return
        if self.as_json or not sys.stderr.isatty():
            yield lambda _: None
            return
        console = Console(stderr=True)
        with console.status("starting", spinner="line" if console.options.ascii_only else "dots") as spinner:
            yield spinner.update


def _print_lines(console: Console | None, styled: Iterable[tuple[str, str]], *, is_table: bool = False) -> None:
    """Print pairs of a line and its style. Without a console, they are plain text. A table's lines are not wrapped."""
    for line, style in styled:
        if console is None:
            print(line, flush=True)
        else:
            console.print(Text(line, style=style), soft_wrap=is_table)


def _details(survey: Survey) -> Iterator[tuple[str, str]]:
    """Yield the lines below the table of nodes, each with its style."""
    for line, style in _groups(survey):
        yield clean(line), style
    if running := versions(survey):
        yield clean(running), "dim"
    for name in survey.removed:
        yield f"{name} was removed from the cluster; `dkv-harness remove {name}` drops its row", ""
    for stranger in survey.strangers:
        yield _stranger_line(stranger), "dim"
    for sentence in _autopilot_lines(survey):
        yield sentence, "dim"


def _node_table(survey: Survey, width: int) -> Iterator[tuple[str, str]]:
    """Yield the lines of the table of nodes, with as many columns as fit into ``width``."""
    titles = {title: title for title in CELLS}
    rows = [titles, *(_cells(survey, member) for member in survey.members)]
    sizes = {title: max(cell_len(row[title]) for row in rows) for title in CELLS}
    for columns in (_COLUMNS, *_NARROW):
        head, *body = (_GAP.join(padded(title, row[title], sizes) for title in columns) for row in rows)
        if cell_len(head) <= width:
            break
    yield head.rstrip(), "bold"
    yield "─" * cell_len(head), ""
    for member, line in zip(survey.members, body, strict=True):
        yield line.rstrip(), "red" if member.damage else _STATE_STYLE[member.state]


def _service_table(survey: Survey) -> Iterator[tuple[str, str]]:
    """Yield the lines of the table of services, or none if there are no services."""
    if not survey.services:
        return
    head, *rows = service_lines([node_row(survey, service) for service in survey.services])
    yield from (("", ""), (head, "bold"), ("─" * max(map(cell_len, rows)), ""))
    for service, line in zip(survey.services, rows, strict=True):
        yield line, _STATE_STYLE[service.state]


def _state(survey: Survey, broken: Broken | None) -> dict[str, Any]:
    links = {"links": broken.document(), "faults": msgspec.to_builtins(broken.active())} if broken is not None else {}
    return {**document(survey), "shards": msgspec.to_builtins(placement(survey)), **links}


def _groups(survey: Survey) -> Iterator[tuple[str, str]]:
    """Yield the lines about a sharded cluster's groups, each with its style."""
    if (shown := placement(survey)) is None:
        return
    head, *rows = lines(shown, survey.names)
    yield from (("", ""), (head, "bold"))
    for group, row in zip(shown.groups, rows, strict=True):
        yield row, "red" if group.id in survey.stopped_groups else ""
    yield legend(shown), "dim"
    yield from ((sentence, "cyan") for sentence in shown.moving)
    yield from ((f"decided: {sentence}", "dim") for sentence in shown.decisions)


def _cells(survey: Survey, member: Member) -> dict[str, str]:
    row = node_row(survey, member)
    cells = {title: clean(cell(row)) for title, cell in CELLS.items()}
    if member.state is State.DEAD:
        cells["state"] += f" ({member.exit_code})"
    return cells


def _autopilot_lines(survey: Survey) -> list[str]:
    """Describe the latest decisions of the leader's autopilot, which changes the membership automatically.

    Promotions to voter are left out, because they are routine.
    """
    latest = [decision for decision in survey.autopilot if decision.get("decision") != PROMOTE][-DECISIONS:]
    return [
        f"autopilot: {d.get('decision')} {d.get('member')} ({d.get('at')}), because {d.get('reason')}" for d in latest
    ]


def _stranger_line(stranger: Stranger) -> str:
    about = (described(stranger.seen), stranger.address, *(f"{key}={value}" for key, value in stranger.tags.items()))
    return clean(
        f"gossip knows {stranger.name} too, which is not a node of this testbed: {', '.join(filter(None, about))}"
    )


# ---- the nodes' logs


FOLLOW_POLL_S = 0.2
"""How often followed logs are polled for new lines."""


Emit = Callable[[str, str], bool]
"""Prints a line of a node's log, given (node, line). Returns False once the output is closed."""


def show(run_dir: RunDir, names: Sequence[str], count: int, emit: Emit) -> None:
    """Call ``emit`` with the last ``count`` lines of each node's log."""
    for name in names:
        for line in run_dir.log_tail(name, count):
            emit(name, line)


def follow(run_dir: RunDir, names: Sequence[str], emit: Emit) -> None:
    """Call ``emit`` with every new line of the nodes' logs, until interrupted or until the output is closed."""
    files = {name: _at_end(run_dir, name) for name in names}
    rest = dict.fromkeys(names, b"")
    try:
        while True:
            for name, file in files.items():
                *lines, rest[name] = (rest[name] + file.read()).split(b"\n")
                for line in lines:
                    if not emit(name, line.decode(errors="replace")):
                        return
            time.sleep(FOLLOW_POLL_S)
    finally:
        for file in files.values():
            file.close()


def _at_end(run_dir: RunDir, name: str) -> BinaryIO:
    file = run_dir.log(name).open("rb")
    file.seek(0, os.SEEK_END)
    return file
