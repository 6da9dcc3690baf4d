"""Renders report.html, a self-contained page that makes no network requests.

The page carries the run as columns of small integers: 20,000 operations take about a megabyte. Times are whole
microseconds, and each start time is the difference from the previous one. Names and values are indexes into tables. A
list that a read returned is stored as a *splice*: its difference from the list previously read from the same key. Such
lists grow by a few elements at a time, and a thousand reads of a thousand elements would otherwise store a million.
``assets/data.js`` decodes all this.

Invariant: whatever comes out of a run (keys, values, errors, logs) reaches the document as JSON, never as markup.
"""

import html
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from dkv_harness.history.operations import Operation
from dkv_harness.history.records import Check, NodeSample, Validity
from dkv_harness.report import account, fields, statistics, summary, theme
from dkv_harness.report.evidence import related_operations
from dkv_harness.report.logs import Excerpt
from dkv_harness.report.operations import client_rows, describe
from dkv_harness.report.recording import Recording
from dkv_harness.report.statistics import Band
from dkv_harness.runtime.terminal import clean

LIST_LENGTH_MIN = 8
"""The minimum length from which a list is stored as its difference from an earlier list (a "splice").

Shorter lists, such as the two values of a cas, are stored whole.
"""
VALUE_CHARS_MAX = 400
"""Longer values are cut, because a tooltip has no room for more."""
SPLICED_ELEMENTS_MAX = 100_000
"""The limit on the total number of list elements that the page stores as differences between lists ("splices").

It corresponds to about 1 MB. Beyond it, only each list's length and its first and last elements are stored. The limit
is reached only if a history's lists have little in common.
"""
LIST_ENDS = 10
SAMPLES_MAX = 30_000
"""If a run has more node status samples than this (about 0.8 MB), some are left out of the page.

Only samples in which nothing but a log index changed are dropped.
"""
SAME = -1
"""The marker in the column ``result`` for a result that equals the operation's value."""

Columns = dict[str, Any]


class Table:
    """A table of distinct values, which are numbered in order of first appearance. Number 0 is None."""

    def __init__(self) -> None:
        self.rows: list[Any] = [None]
        self._number: dict[tuple[type, Any], int] = {(type(None), None): 0}

    def number(self, thing: Any) -> int:
        """Return the number of a JSON value, adding it if new. Equal values share a number, but 1 and true do not."""
        identity = (type(thing), json.dumps(thing) if isinstance(thing, list | tuple | dict) else thing)
        number = self._number.setdefault(identity, len(self.rows))
        if number == len(self.rows):
            self.rows.append(thing)
        return number


class Values:
    """The table of the operations' values, with long lists compressed.

    A row is one of:

    - A JSON value.
    - ``{"splice": [base, prefix, suffix, element…]}``: the first ``prefix`` elements of row ``base``, the given
      elements, and the last ``suffix`` elements of row ``base``.
    - ``{"ends": [length, element…]}``: a list's length, and its first and last ``LIST_ENDS`` elements.
    """

    def __init__(self, *, unordered: bool) -> None:
        self.table = Table()
        self._unordered = unordered
        self._before: dict[str | None, tuple[int, list[Any]]] = {}
        self._elements = 0

    def number(self, value: Any, key: str | None) -> int:
        """Return the row number for a value of ``key``, adding a row if needed."""
        if isinstance(value, list | tuple) and len(value) >= LIST_LENGTH_MIN:
            return self._list(sorted(value, key=_rank) if self._unordered else list(value), key)
        if isinstance(value, dict):
            value = json.dumps(value)
        if isinstance(value, str) and len(value) > VALUE_CHARS_MAX:
            value = f"{value[:VALUE_CHARS_MAX]}… ({len(value):,} characters)"
        return self.table.number(value)

    def _list(self, value: list[Any], key: str | None) -> int:
        base, before = self._before.get(key, (0, []))
        prefix, suffix = _common_ends(before, value)
        middle = value[prefix : len(value) - suffix]
        if self._elements + len(middle) > SPLICED_ELEMENTS_MAX:
            return self.table.number({"ends": [len(value), *value[:LIST_ENDS], *value[-LIST_ENDS:]]})
        row = {"splice": [base, prefix, suffix, *middle]}
        number = base if value == before else self.table.number(row)
        self._elements += len(middle)
        self._before[key] = (number, value)
        return number


def _rank(element: Any) -> tuple[int, str]:
    text = str(element)
    return len(text), text


def _common_ends(before: Sequence[Any], value: Sequence[Any]) -> tuple[int, int]:
    """Return the length of the lists' common prefix, and that of the common suffix of the remainders."""
    shorter = min(len(before), len(value))
    prefix = next((i for i in range(shorter) if before[i] != value[i]), shorter)
    rest = shorter - prefix
    return prefix, next((i for i in range(rest) if before[-1 - i] != value[-1 - i]), rest)


def operations(these: Sequence[Operation], names: Table, *, unordered: bool) -> Columns:
    """Encode operations as columns for the page. They must be ordered by start time.

    The fields ``f``, ``key``, ``node`` and ``error`` are stored as indexes into the table ``names``.
    """
    values = Values(unordered=unordered)
    number = Table()
    process_rows = client_rows(these)
    columns: Columns = {
        name: [] for name in ("process", "type", "f", "key", "value", "result", "began", "took", "node", "error")
    }
    before = 0
    for operation in these:
        began = _microseconds(operation.invoke_s)
        asked = values.number(operation.value, operation.key)
        answer = SAME if operation.result == operation.value else values.number(operation.result, operation.key)
        ended = began - 1 if operation.return_s is None else max(began, _microseconds(operation.return_s))
        row = (
            number.number(operation.process),
            names.number(str(operation.type)),
            names.number(operation.f),
            names.number(operation.key),
            asked,
            answer,
            began - before,
            ended - began,
            names.number(operation.node),
            names.number(operation.error),
        )
        for column, cell in zip(columns.values(), row, strict=True):
            column.append(cell)
        before = began
    processes = number.rows[1:]
    return {
        **columns,
        "values": values.table.rows,
        "processes": [None, *processes],
        "rows": [None, *(process_rows[process] for process in processes)],
    }


def samples(these: Sequence[NodeSample], names: Table) -> Columns:
    """Encode node samples, which must be in time order.

    Log indexes are stored as differences from the same node's previous sample.
    """
    columns: Columns = {
        name: []
        for name in ("time", "node", "process", "role", "term", "leader", "commit", "applied", "last", "voters")
    }
    before_at = 0
    before_of = dict[str, tuple[int, int, int]]()
    for sample in _thinned(these):
        at = _microseconds(sample.time_s)
        indexes = (sample.commit, sample.applied, sample.last)
        commit, applied, last = before_of.get(sample.node, (0, 0, 0))
        row = (
            at - before_at,
            names.number(sample.node),
            names.number(sample.process),
            names.number(sample.role),
            sample.term,
            names.number(sample.leader or None),
            sample.commit - commit,
            sample.applied - applied,
            sample.last - last,
            names.number(" ".join(sample.voters) or None),
        )
        for column, cell in zip(columns.values(), row, strict=True):
            column.append(cell)
        before_at = at
        before_of[sample.node] = indexes
    return columns


def _thinned(these: Sequence[NodeSample]) -> Iterable[NodeSample]:
    stride = -(-len(these) // SAMPLES_MAX)
    if stride <= 1:
        return these
    kept = list[NodeSample]()
    before = dict[str, tuple[object, ...]]()
    for count, poll in enumerate(statistics.rounds(these)):
        for sample in poll:
            state = (sample.process, sample.role, sample.term, sample.leader, sample.voters)
            if count % stride == 0 or before.get(sample.node) != state:
                kept.append(sample)
            before[sample.node] = state
    return kept


def faults(these: Iterable[Band]) -> list[dict[str, Any]]:
    """Encode the faults as one dictionary each. They are too few to need columns."""
    return [
        {
            "fault": band.fault,
            "kind": band.kind,
            "began_s": band.began_s,
            "set_s": band.set_s,
            "healed_s": band.healed_s,
            "nodes": band.nodes,
            "links": band.links,
            "where": summary.where(band),
            "fired": band.fired,
            "detail": band.detail,
            "description": band.description,
        }
        for band in these
    ]


def logs(excerpt: Excerpt, names: Table) -> Columns:
    """Encode the log lines as columns, in time order."""
    return {
        "time": [_microseconds(line.time_s) for line in excerpt.lines],
        "node": [names.number(line.node) for line in excerpt.lines],
        "is_message": [int(line.is_message) for line in excerpt.lines],
        "text": [line.text for line in excerpt.lines],
        "gaps": excerpt.gaps,
    }


def _microseconds(time_s: float) -> int:
    return round(time_s * 1_000_000)


SCRIPTS = (
    "data.js",
    "appearance.js",
    "view.js",
    "charts.js",
    "cluster.js",
    "clients.js",
    "tell.js",
    "logs.js",
    "story.js",
    "answer.js",
    "report.js",
)
"""The page's JavaScript files in load order. Each depends only on the files before it."""
ASSETS = ("report.html", "report.css", *SCRIPTS)
CHECKS_DRAWN_MAX = 6
"""The most violations whose minimal sub-history is drawn. More failures than this usually share one cause."""


def render(recording: Recording, plain: str, assets: Mapping[str, str]) -> str:
    """Render the page.

    ``plain`` is the text report, shown where scripts are off. ``assets`` holds the contents of the files in ASSETS.
    """
    script = "\n".join(assets[name] for name in SCRIPTS)
    parts = {
        "title": html.escape(clean(title(recording))),
        "style": theme.stylesheet(assets["report.css"]),
        "text": html.escape(plain),
        "data": embedded(document(recording)),
        "script": f"(() => {{\n'use strict';\n{script}\n}})();",
    }
    page = assets["report.html"]
    pieces = page.split("%%")
    return "".join(parts[piece] if number % 2 else piece for number, piece in enumerate(pieces))


def title(recording: Recording) -> str:
    """Return the title of the browser's tab."""
    facts = dict(summary.facts(recording))
    seed = f", seed {facts['seed']}" if "seed" in facts else ""
    return f"{summary.WORDS[recording.verdict.validity]}: {facts.get('system') or facts.get('history', 'a run')}{seed}"


def embedded(value: Any) -> str:
    """Serialise to JSON with ``<`` escaped, so that it cannot close the HTML element that contains it."""
    return json.dumps(value, separators=(",", ":")).replace("<", "\\u003c")


def document(recording: Recording) -> dict[str, Any]:
    """Collect all the data that the page shows."""
    names = Table()
    return {
        "answer": _answer(recording),
        "duration_s": recording.duration_s,
        "nodes": recording.nodes,
        "workload": recording.header.workload,
        "operations": operations(recording.operations, names, unordered=recording.header.workload == "set"),
        "samples": samples(recording.samples, names),
        "logs": logs(recording.logs, names),
        "names": names.rows,
        "violation": _violation(recording),
        "removed": statistics.removals(recording.samples),
        "faults": faults(recording.faults),
        "recoveries": [asdict(recovery) for recovery in statistics.recoveries(recording.faults, recording.operations)],
        "leaderless": [
            [gap.began_s, gap.ended_s] for gap in statistics.leaderless(recording.samples, recording.duration_s)
        ],
        "latency": {f: asdict(latency) for f, latency in statistics.latency_by_f(recording.operations).items()},
        "stories": _stories(recording),
    }


def _violation(recording: Recording) -> dict[str, Any] | None:
    if (found := summary.violation(recording)) is None:
        return None
    check, time_s = found
    sentence = f"{check.name}: {check.sentence or 'violated'}"
    return {"check": recording.verdict.checks.index(check), "time_s": _microseconds(time_s) / 1e6, "sentence": sentence}


def _answer(recording: Recording) -> dict[str, Any]:
    verdict = recording.verdict
    return {
        "validity": str(verdict.validity),
        "word": summary.WORDS[verdict.validity],
        "sentence": summary.headline(recording),
        "account": account.sentences(recording),
        "facts": summary.facts(recording),
        "figures": [asdict(figure) for figure in summary.figures(recording)],
        "command": summary.command(recording),
        "replay": summary.replay(recording),
        "manifest": recording.manifest,
        "set_up": summary.set_up(recording),
        "steps": summary.steps(verdict),
        "programs": summary.programs(verdict),
        "assumptions": [
            {"name": assumption.name, "held": assumption.held, "sentence": assumption.sentence}
            for assumption in verdict.assumptions
        ],
        "checks": [
            {
                "name": check.name,
                "validity": str(check.validity),
                "sentence": check.sentence,
                "claim": check.claim,
                "key": check.key,
                "time_s": check.time_s,
                "detail": check.detail,
                "last_operations": [*check.last_operations, *related_operations(recording, check)],
                "detail_in_words": check.why_not_run or fields.in_words(check.detail),
            }
            for check in verdict.checks
        ],
    }


def _stories(recording: Recording) -> list[dict[str, Any]]:
    place = {(op.process, op.invoke_s, op.f): index for index, op in enumerate(recording.operations)}
    numbered = [
        (number, check)
        for number, check in enumerate(recording.verdict.checks)
        if check.operations and check.validity is not Validity.VALID
    ]
    drawn = [(number, check, story) for number, check in numbered if (story := summary.story(check))]
    return [_story(number, check, story, place) for number, check, story in drawn[:CHECKS_DRAWN_MAX]]


def _story(
    number: int, check: Check, operations: Sequence[Operation], place: Mapping[tuple[int, float, str], int]
) -> dict[str, Any]:
    culprit = summary.culprit(check, operations)
    return {
        "check": number,
        "key": check.key,
        "operations": [
            {
                "label": describe(operation),
                "process": operation.process,
                "type": str(operation.type),
                "f": operation.f,
                "key": operation.key,
                "node": operation.node,
                "error": operation.error,
                "began_s": operation.invoke_s,
                "ended_s": operation.return_s,
                "culprit": operation is culprit,
                "index": place.get((operation.process, operation.invoke_s, operation.f)),
            }
            for operation in operations
        ],
    }
