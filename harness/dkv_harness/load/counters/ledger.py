"""``Ledger`` counts the requests of one test. Every request is either answered, failed or still open. Pure.

A worker's ledger holds only what the worker has not yet reported to the master. Times are those of ``shared_clock``.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy, deepcopy
from typing import Any, NamedTuple

from dkv_harness.load.clients.replies import NO_FILES, is_write, message_of
from dkv_harness.load.counters.folding import Folded, settled_until_s
from dkv_harness.load.counters.guarantees import Breach, is_breach
from dkv_harness.load.counters.latency import Part, spellings
from dkv_harness.load.counters.requirement import Term, counts_failures
from dkv_harness.load.counters.resources import Quantity, Reading
from dkv_harness.load.counters.timeline import Timeline, Usage
from dkv_harness.load.counters.window import MESSAGES_MAX, PAUSE_S_MIN, Window
from dkv_harness.results.event_result import EventWindow
from dkv_harness.results.fleet_rows import NO_WAIT
from dkv_harness.results.request_log import Alike, Request, RequestLog, Route
from dkv_harness.runtime.masking import masked

NAMES_MAX = 100
OTHERS = "(other names)"
"""Once a process has counted NAMES_MAX different request names, it counts all further names under this one.

The limit is needed because a locustfile that does not name its requests produces one name for each URL. Names that
occur in ``--dkv-require`` are always counted separately.
"""
OTHER_CODES = "(other codes)"
"""Once NAMES_MAX different failure codes were seen, all further codes are counted under this one.

The limit is needed because a locustfile may report a different message for each failure.
"""


class Wait(NamedTuple):
    """A wait in progress: an unanswered request, or the time since a user last reported the named request."""

    began_s: float
    age_s: float
    method: str
    name: str
    may_be_asleep: bool = False
    """Whether the wait is a code block that the locustfile times itself.

    Such a block may contain a sleep, so it never counts as failed just for taking long.
    """


class Users(NamedTuple):
    """A snapshot of the Locust users of one process, with the requests for which they were waiting."""

    open: Sequence[Wait] = ()
    silent: Sequence[Wait] = ()
    stopped_s: float = math.inf
    """When the last user ended. It is infinite while any user still runs."""
    starting: int = 0
    """How many of the users that the pacer has added are not yet ready to send."""
    paced: Sequence[str] = ()
    """The names of the user classes in which at least one user has waited for the pacer to schedule a request."""
    silent_classes: Sequence[tuple[str, float]] = ()
    """(class name, seconds) for each user class in ``silent``.

    The seconds are the longest time for which a user of that class was in a task without reporting a request.
    """
    in_on_start: int = 0
    """How many users have been in their ``on_start`` for long."""
    delays: Sequence[Wait] = ()
    """What a fleet still expects in its NO_WAIT rows, such as an expiry. These count only in their own rows."""
    why_not_light: str = ""
    """Why this process has not used the light generator in a paced test."""


class Row(NamedTuple):
    """The properties of one kind of request (a method and a name) that decide how it is counted."""

    name: str
    is_write: bool
    has_term: bool
    """Whether a requirement term such as ``failures<1%`` covers all failures of these requests."""


class Ledger:
    """The request counts of one test.

    ``window`` has the counts since the last reset. If enabled, ``timeline`` has the results of each second, and ``log``
    has those of each request.
    """

    def __init__(self, began_s: float) -> None:
        self.window = Window(began_s)
        self.began_s = began_s
        """When the measured interval began. Unlike ``window.began_s``, it does not change at a reset."""
        self.timeline = Timeline()
        self.log = RequestLog()
        self.folded = Folded()
        self.keeps_seconds = self.keeps_requests = False
        self.users: dict[str, Users] = {}
        self.abandoned: list[Wait] = []
        """The requests that were unanswered when Locust stopped their users, with how long each had waited by then."""
        self.breaches: Counter[Breach] = Counter()
        """The broken guarantees of the whole test. No reset removes them."""
        self.reset_s = 0.0
        self.slept_s = 0.0
        """The longest time for which the machine of any Locust process was suspended during the test."""
        self.is_preparing = False
        """Whether the measured interval has yet to begin."""
        self.closed_s = math.inf
        """When the measured interval ended."""
        self.is_stopping = False
        self._codes: set[str] = set()
        self.at_list_end: Ledger | None = None
        """A snapshot of this ledger's counts and unanswered requests from when the last event of ``--dkv-events``
        ended.

        ``prolong`` takes it if the measurement continues after that moment.
        """
        self._frozen: Ledger | None = None
        self._stopped: Ledger | None = None
        self.require(())

    def require(self, terms: Iterable[Term]) -> None:
        """Set the requirement terms. The requests that they name are always counted under their own names."""
        self._terms = [*terms]
        self.folded.require(self._terms)
        self._rows: dict[tuple[str, str], Row] = {}

    def row(self, method: str, name: str) -> Row:
        if row := self._rows.get((method, name)):
            return row
        has_room = len(self._rows) < NAMES_MAX
        shown = masked(name) if has_room or any(term.name for term in self._terms) else OTHERS
        if not has_room and not any(term.name in spellings(shown, method) for term in self._terms):
            shown = OTHERS
        shown = shown.encode(errors="backslashreplace").decode()  # No file can hold a lone surrogate.
        row = Row(shown, is_write(method, name), counts_failures(self._terms, (shown, method)))
        if has_room:
            self._rows[method, name] = row
        return row

    def note(
        self, now_s: float, took_s: float | None, method: str, name: str, code: str, held_s: float = 0.0, node: str = ""
    ) -> None:
        """Count a request that has just ended. ``code`` is its failure code, or "" for a success.

        ``held_s`` is the part of its latency that a pause of the load generator caused. ``node`` is the address of the
        node that answered, if known.
        """
        window = self.window
        name, writes, has_term = self.row(method, name)
        due_s = now_s - (took_s or 0)
        part = self._part(due_s, now_s)
        is_wait = (name, method) not in NO_WAIT
        if not is_wait:  # Only its failure is logged, as if it had taken no time.
            due_s = now_s
        if is_breach(method, name, code):
            self.breaches[Breach(name, code, round(due_s, 1))] += 1
        if code:
            code = self._bounded(code)
            window.latencies.failed(name, code, method, took_s or 0, is_outside=part is Part.ANSWERED_OUTSIDE)
            if not has_term and code != NO_FILES:  # That is a lack of load, and no fault of the system.
                window.failed_at[round(now_s, 1), writes] += 1
                window.last_s[name, writes, True] = now_s
        else:
            window.latencies.succeeded(name, took_s, method, part)
            if node and took_s is not None and part is not Part.ANSWERED_OUTSIDE:
                window.by_node.answered(node, (name, method), took_s)
            if not self.is_stopping:  # What ``on_stop`` sends does not show that a route has recovered.
                window.last_s[name, writes, False] = now_s
                window.answered[name, writes] += 1
        if self.keeps_seconds and took_s is not None and not code:
            self.timeline.by_name.succeeded(now_s, (name, method), took_s * 1e3)
        if not is_wait and not code:
            return
        if self.keeps_seconds:
            self.timeline.request(now_s, (took_s or 0) * 1e3, failed=bool(code))
        if self.keeps_requests:
            self.log.note(due_s, (took_s or 0) if is_wait else 0, writes, code, held_s, (name, method))

    def note_successes(self, ended_s: float, micros: Counter[int], route: Route, node: str) -> None:
        """Count a node's answers as ``note`` would, but do not log them. ``micros`` has their ``rounded`` latencies.

        All must have ended in the same second, the last at ``ended_s``, and before the measured interval did.
        """
        window = self.window
        name, writes, _ = self.row(route[1], route[0])
        part = Part.ANSWERED_OUTSIDE if self.is_preparing else Part.ANSWERED
        window.latencies.add_successes(route, micros, part)
        if part is Part.ANSWERED:
            window.by_node.add_successes(node, route, micros)
        window.last_s[name, writes, False] = max(ended_s, window.last_s.get((name, writes, False), 0))
        window.answered[name, writes] += micros.total()
        self.timeline.shares.answered(node, ended_s, micros.total())
        if self.keeps_seconds:
            self.timeline.by_name.succeeded(ended_s, route, max(micros) / 1e3)
            self.timeline.add_successes(ended_s, micros)

    def note_rejection(self, route: Route, code: str, message: str) -> None:
        """Keep a node's first message for each row and code. Locust gets only the code, by which it groups failures."""
        if message:
            self.note_message(route[1], route[0], code, lambda: message_of(message, code))

    def note_message(self, method: str, name: str, code: str, message: Callable[[], str]) -> None:
        """Store a failure's message, unless one is already stored for the same request name and code.

        The function ``message`` builds the text, and is called only if the text is needed.
        """
        key = self.row(method, name).name, self._bounded(code)
        messages = self.window.messages
        if key not in messages and len(messages) < MESSAGES_MAX and (text := message()):
            messages[key] = text

    def _part(self, due_s: float, ended_s: float) -> Part:
        if self.is_preparing or due_s > self.closed_s:
            return Part.ANSWERED_OUTSIDE
        return Part.ANSWERED_LATER if ended_s > self.closed_s else Part.ANSWERED

    def _bounded(self, code: str) -> str:
        if len(self._codes) < NAMES_MAX:
            self._codes.add(code)
        return code if code in self._codes else OTHER_CODES

    def used(self, now_s: float, nodes: Mapping[str, Usage], readings: Iterable[Reading]) -> None:
        """Record the use of resources."""
        cpu = [Reading(Quantity.CPU, usage.cpu_s, now_s, node) for node, usage in nodes.items()]
        self.timeline.resources.note(now_s, [*cpu, *readings])
        for node, usage in nodes.items():
            self.timeline.resources.note_memory(now_s, node, usage.memory_bytes)
        if self.keeps_seconds:
            self.timeline.used(now_s, nodes)

    def begin(self, now_s: float) -> None:
        """Start or restart the measured interval. Requests that have already ended count as outside the interval."""
        self.began_s = now_s
        self.is_preparing = False
        self.window.begin(now_s)

    def advance(self, now_s: float) -> None:
        """Extend the measured interval up to now, unless it has ended."""
        self.window.ended_s = min(now_s, self.closed_s)

    def close(self) -> None:
        """End the measured interval at the time up to which ``advance`` has extended it."""
        self.closed_s = self.window.ended_s

    def note_pause(self, pause: Wait) -> None:
        """Count a wait for a stream's data that has just ended."""
        if self._keeps_pause(pause.age_s):
            row = self.row(pause.method, pause.name)
            key = row.name, pause.method, round(pause.began_s, 2 if self.keeps_requests else 0)
            self.window.pauses_s[key] = max(pause.age_s, self.window.pauses_s.get(key, 0))

    def _keeps_pause(self, age_s: float) -> bool:
        return self.keeps_requests or age_s >= PAUSE_S_MIN

    def fold(self, now_s: float, windows: Sequence[EventWindow]) -> Iterator[None]:
        """Summarise ("fold") the logged requests that are old enough, and yield after each short step.

        It stops once the ledger is frozen, because the frozen snapshot has its own copy of the log.
        """
        if self.frozen_s < math.inf:
            return
        open_since_s = [wait.began_s for users in self.users.values() for wait in users.open]
        for _ in self.folded.fold(self.log, self.window.pauses_s, windows, settled_until_s(now_s, open_since_s)):
            yield
            if self.frozen_s < math.inf:
                return

    def requests_around(self, from_s: float, to_s: float) -> list[Request]:
        """Return the logged requests from about ``from_s`` to ``to_s``, except those already replaced by summaries.

        Some requests are selected by their start time and others by their end time. So a request that crosses a bound
        may or may not be included.
        """
        return [*self.folded.unfolded(from_s, to_s), *self.log.ended_between(from_s, to_s)]

    def requests_since(self, from_s: float) -> list[Request]:
        """Return the requests from a time on as ``requests_around`` does, with all open ones and all silences."""
        waits = [*self.open, *self.silent]
        return [*self.requests_around(from_s, math.inf), *map(self.as_open_request, waits)]

    def as_open_request(self, wait: Wait) -> Request:
        row = self.row(wait.method, wait.name)
        return Request(wait.began_s, wait.age_s, row.is_write, "", is_open=True, route=(row.name, wait.method))

    def latencies_by_time(self) -> Iterator[Alike]:
        """Yield the start time, route and latency of all requests, folded or not, after the test has been judged."""
        yield from self.folded.table.latencies()
        yield from (Alike(each.began_s, each.route, each.took_s) for each in self.log.requests())

    def prolong(self) -> None:
        """Save a snapshot in ``at_list_end``, because the measurement continues after the list of events has ended."""
        ended = self.at_list_end = copy(self)
        ended.window = deepcopy(self.window)
        ended.users = {**self.users}
        ended.abandoned = [*self.abandoned]

    def freeze(self) -> None:
        """End the measurement while the load continues: take the snapshot that ``measured`` returns from now on."""
        frozen = self._frozen = copy(self)
        frozen.window, frozen.log, frozen.users = deepcopy((self.window, self.log, self.users))
        frozen.abandoned = [*self.abandoned]
        frozen.timeline = copy(self.timeline)
        frozen.timeline.shares = deepcopy(self.timeline.shares)
        frozen._frozen = None

    def stop(self) -> None:
        """Mark the test as stopping, and take the snapshot that ``at_stop`` returns.

        Users may still send requests afterwards. Workers do so until the master has cleaned up.
        """
        stopped = self._stopped = copy(self)
        stopped.window = copy(self.window)
        stopped.users = {**self.users}
        stopped.abandoned = [*self.abandoned]
        stopped.window.failed_at, stopped.window.last_s = copy(self.window.failed_at), copy(self.window.last_s)
        stopped.window.answered = copy(self.window.answered)
        self.is_stopping = True

    @property
    def at_stop(self) -> Ledger:
        """The snapshot that ``stop`` took, or this ledger if the test is not stopping yet.

        The snapshot preserves the times of the failures and successes, and the open requests.
        """
        return self._stopped or self

    @property
    def measured(self) -> Ledger:
        """The ledger on which requirements and result tables are based: the snapshot from ``freeze``, or else
        this one.
        """
        return self._frozen or self

    @property
    def frozen_s(self) -> float:
        """When ``freeze`` ended the measurement, or infinity if it was not called."""
        return self._frozen.window.ended_s if self._frozen else math.inf

    @property
    def open(self) -> list[Wait]:
        return [*self.abandoned, *(wait for users in self.users.values() for wait in users.open)]

    @property
    def silent(self) -> list[Wait]:
        return [wait for users in self.users.values() for wait in users.silent]

    @property
    def users_stopped_s(self) -> float:
        """When the last user of all processes ended by itself, or infinity if any user still runs."""
        return max((users.stopped_s for users in self.users.values()), default=math.inf)

    def cut(self) -> Window:
        """End the current measurement window, start a new one, and return the ended window."""
        window = self.window
        self.window = Window(self.window.ended_s)
        self.abandoned = []
        self.reset_s = window.ended_s
        self.folded.table.reset(self.reset_s)
        return window

    def take(self) -> dict[str, Any]:
        """Remove what was counted, and return it as plain values for the master's ``add``."""
        waits = {"users": dict(self.users), "abandoned": self.abandoned, "slept_s": self.slept_s}
        kept = {"seconds": self.timeline.take(), "nodes": self.timeline.shares.take(), "requests": self.log.take()}
        kept |= {"by_name": self.timeline.by_name.take(), "breaches": [*self.breaches.items()]}
        self.breaches.clear()
        return self.cut().encode() | waits | kept

    def add(self, taken: dict[str, Any]) -> None:
        """Add what a worker's ``take`` returned."""
        pauses_s = [(key, age_s) for key, age_s in taken.get("pauses_s", ()) if self._keeps_pause(age_s)]
        self.window.add(taken | {"pauses_s": pauses_s}, is_later=self.closed_s < math.inf)
        self.slept_s = max(self.slept_s, taken.get("slept_s", 0))
        self.timeline.shares.add(taken["nodes"])
        self.abandoned += map(Wait._make, taken["abandoned"])
        for process, fields in taken["users"].items():
            users = Users(*fields)
            self.users[process] = users._replace(
                open=_waits(users.open), silent=_waits(users.silent), delays=_waits(users.delays)
            )
        self.breaches.update({Breach(*breach): count for breach, count in taken["breaches"]})
        if self.keeps_requests:
            self.log.add(taken["requests"])
        if self.keeps_seconds:
            self.timeline.add(taken["seconds"])
            self.timeline.by_name.add(taken["by_name"])


def _waits(encoded: Iterable[Iterable[Any]]) -> list[Wait]:
    return [*map(Wait._make, encoded)]
