"""The ``Importer`` of ``dkv import`` turns the lines of an export into batches of sets, and keeps several in flight.

Invariant: the batches in flight have no key in common, and are confirmed in the order of their lines. So if a key
appears on several lines, the last line wins. And an interrupted import can be resumed at a line number, with the same
result as an uninterrupted one.

A file that fits into one batch is sent as one batch, and so is imported atomically. For larger files, the number of
bytes in flight adapts to the link's throughput. By default a batch gets a long timeout (``slow_requests``). Behind a
load balancer, a batch is sent again if it takes much longer than the previous batch.
"""

import math
import secrets
import sys
import time
from codecs import BOM_UTF8
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Annotated, Final

import msgspec

from dkv.cli.commands import TIMEOUT_S, value_limit
from dkv.cli.import_files import LINE_BYTES_MAX, LINE_FORM, command_of, ends_incomplete_export
from dkv.cli.slow_requests import CHECK_TIMEOUT_S, SLOW_TIMEOUT_S, wait_while_alive
from dkv.client import tooling
from dkv.client.requests import calls
from dkv.client.requests.calls import Command
from dkv.client.requests.protocol import Answer
from dkv.client.sync import Client
from dkv.errors import (
    BadRequest,
    Busy,
    CasMismatch,
    DkvError,
    Forbidden,
    Outcome,
    TooLarge,
    UnknownOutcome,
)
from dkv.kv.commands import KEY_BYTES_MAX, SYSTEM_PREFIX, VALUE_BYTES_MAX
from dkv.runtime.daemon_thread import in_thread
from dkv.runtime.transfer_window import TransferWindow

BATCH_LINES_MAX: Final = 1000
BATCH_BYTES_MAX: Final = 1024 * 1024
"""The size limit for the lines of one batch: a node's limit, minus room for the request's JSON."""

BUSY_S_MAX: Final = 120.0
"""How long a batch that is refused as ``BUSY`` is retried.

That is long enough to outlast another program's burst of requests, but keeps the import from hanging.
"""

IN_FLIGHT_MAX: Final = 4
"""How many batches may be in flight: one being sent, one being replicated, one being applied, and a spare."""

WINDOW_BYTES_MIN: Final = 4 * 1024
"""The initial and minimum limit for an import's bytes in flight. A line that is longer than this is sent alone.

The importer measures the link's latency by how long a batch of this size takes. So the size must be small enough to be
sent quickly, even if the leader replicates it to four followers over one link of 1 Mbit/s.
"""

SMALL_BATCH_BYTES: Final = 32 * 1024
"""A batch of this size needs no long timeout: it takes a quarter of a second at 1 Mbit/s."""

HEDGE_S_MIN: Final = TIMEOUT_S / 2
HEDGE_FACTOR: Final = 3
"""An unanswered batch is sent again after ``HEDGE_FACTOR`` times its expected duration.

The wait is at least ``HEDGE_S_MIN``, which is when an ordinary request with the default timeout would be retried.
"""

SLOWEST_BYTES_PER_S: Final = 2 * BATCH_BYTES_MAX / SLOW_TIMEOUT_S
"""The lowest supported throughput. At this rate, the largest batch uses up the whole timeout of one attempt."""


class PlainLine(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A line without optional fields, and short enough for a node's limits even at four bytes per character."""

    key: Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX // 4)]
    val: Annotated[str, msgspec.Meta(max_length=VALUE_BYTES_MAX // 4)]


_decode_plain = msgspec.json.Decoder(PlainLine).decode


Answers = list[Answer | DkvError]


@dataclass(slots=True)
class _Batch:
    """Lines of the input that are sent in one request.

    ``is_risky`` means that a node might refuse one of the lines. A risky batch is sent with no other batch in flight,
    so that a refusal does not leave later lines stored. ``window_bytes`` records the importer's limit for bytes in
    flight at the time when the batch was sent.
    """

    numbers: list[int] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    keys: set[str] = field(default_factory=set)
    is_risky: bool = False
    has_long_timeout: bool = False
    size_bytes: int = 0
    window_bytes: int = 0
    hedge_s: float = math.inf
    took_s: float = 0.0
    answers: Future[Answers] = field(default_factory=Future)


class Importer:
    """Imports one file. All lines before ``next_line`` are done.

    With ``allows_slow_link``, batches may get a long timeout. Otherwise each batch has the client's timeout.

    A large file that is sent as a single batch gets the long timeout in either case, because it cannot be divided to
    suit a slow link. The client's timeout then applies only to the liveness checks that are sent meanwhile.
    """

    def __init__(self, client: Client, *, keep: bool, first: int, allows_slow_link: bool = False) -> None:
        self._client = client
        self._allows_slow_link = allows_slow_link
        self._check_timeout_s = CHECK_TIMEOUT_S if allows_slow_link else tooling.session_of(client).timeout_s
        self._window = TransferWindow(WINDOW_BYTES_MIN, IN_FLIGHT_MAX * BATCH_BYTES_MAX)
        self._keep_existing = keep
        self._in_flight: deque[_Batch] = deque()
        self._last_confirmed: _Batch | None = None
        self._may_have_stored_later_lines = False
        """Whether lines after ``next_line`` may have been stored."""
        self.next_line = first
        self.stored = self.kept = 0

    def run(self, lines: Iterable[bytes]) -> Iterator[None]:
        """Import a file's lines, yielding after each batch. Raises a ``DkvError`` that says which lines are stored."""
        for number, raws in _portions(lines, self.next_line, self._window):
            self._send(self._plain_batch(number, raws) or self._batch(number, raws))
            yield
        self._finish()

    def _plain_batch(self, first: int, raws: list[bytes]) -> _Batch | None:
        """Build a batch the fast way, if all lines are ``PlainLine``s. Otherwise return None."""
        try:
            lines = list(map(_decode_plain, raws))
        except ValueError:
            return None
        keys = {line.key for line in lines}
        if min(keys).startswith(SYSTEM_PREFIX):
            return None
        commands: list[Command] = [{"cmd": "set", "key": line.key, "val": line.val} for line in lines]
        if self._keep_existing:
            commands = [{**command, "cas": 0} for command in commands]
        return _Batch(list(range(first, first + len(raws))), commands, keys, size_bytes=sum(map(len, raws)))

    def _batch(self, first: int, raws: list[bytes]) -> _Batch:
        """Build a batch from lines of any form. At an invalid line, store the lines before it and raise
        ``BadRequest``.
        """
        batch = _Batch(size_bytes=sum(map(len, raws)))
        for number, marked in enumerate(raws, first):
            raw = marked.removeprefix(BOM_UTF8)  # On any line, since files may have been concatenated.
            if not raw or raw.isspace():
                continue
            try:
                command = self._command(raw)
            except ValueError as error:
                self._send(batch)
                self._finish()
                raise self._unreadable(number, error, raw) from None
            key = command["key"]
            batch.numbers.append(number)
            batch.commands.append(command)
            batch.keys.add(key)
            batch.is_risky |= (
                not 0 < len(key) <= KEY_BYTES_MAX // 4 or key[0] == SYSTEM_PREFIX or len(raw) > VALUE_BYTES_MAX
            )
        return batch

    def _unreadable(self, number: int, error: ValueError, raw: bytes) -> BadRequest:
        """Return the error for line ``number``, which is ``raw``."""
        if ends_incomplete_export(raw):
            return BadRequest(
                f"Line {number} says that the export was incomplete. The lines before it are stored. "
                "To get the missing keys, repeat the export and the import."
            )
        return BadRequest(
            f"Line {number} is not a valid line of an export: {error}. {LINE_FORM} {self.where_it_stands()}"
        )

    def _command(self, raw: bytes) -> Command:
        """Convert a line to a set command. Raises ``ValueError``."""
        if len(raw) > LINE_BYTES_MAX:
            raise ValueError(f"it is too long; {value_limit(self._client)}")
        command = command_of(raw)
        if self._keep_existing:
            command["cas"] = 0
        return command

    def _send(self, batch: _Batch) -> None:
        if not batch.numbers:
            return
        flying = self._in_flight
        # The first batch is sent alone, so that the client finds the leader, or an error, before it sends more.
        is_first = not (flying or self.stored or self.kept)
        is_large_whole_file = is_first and len(batch.numbers) > 1 and batch.size_bytes > SMALL_BATCH_BYTES
        if is_large_whole_file:
            self._find_leader(batch)
        else:
            batch.is_risky |= is_first
        while flying and (
            batch.is_risky
            or flying[0].is_risky
            or flying[0].answers.done()
            or len(flying) == IN_FLIGHT_MAX
            or self._in_flight_bytes() + batch.size_bytes > self._window.size
            or any(not batch.keys.isdisjoint(each.keys) for each in flying)
        ):
            self._confirm_oldest()
        batch.window_bytes = self._window.size
        # A small first batch keeps the usual timeout, and so tells for certain whether anything reached the cluster.
        may_be_slow = not is_first or batch.size_bytes > SMALL_BATCH_BYTES
        batch.has_long_timeout = is_large_whole_file or (self._allows_slow_link and may_be_slow)
        flying.append(batch)
        batch.hedge_s = self._hedge_s(batch)
        batch.answers = in_thread(lambda: self._ask_timed(batch))

    def _find_leader(self, batch: _Batch) -> None:
        try:
            find_leader(self._client, batch.commands[0]["key"])
        except DkvError as error:
            error.message = f"{error.message} {self.where_it_stands()}"
            raise

    def _hedge_s(self, batch: _Batch) -> float:
        """Return how long to wait for the answer to ``batch`` before sending it again.

        After that time, a frozen node is a more likely cause of the delay than a slow link.
        """
        hedge_s = self._in_flight_bytes() / SLOWEST_BYTES_PER_S
        if (last := self._last_confirmed) is not None:
            expected_s = last.took_s * max(1.0, batch.size_bytes / last.size_bytes)
            hedge_s = min(hedge_s, HEDGE_FACTOR * expected_s)
        return max(hedge_s, HEDGE_S_MIN)

    def _in_flight_bytes(self) -> int:
        return sum(batch.size_bytes for batch in self._in_flight)

    def _finish(self) -> None:
        while self._in_flight:
            self._confirm_oldest()

    def _ask_timed(self, batch: _Batch) -> Answers:
        sent_at = time.monotonic()
        answers = self._ask_cheaply(batch)
        batch.took_s = time.monotonic() - sent_at
        return answers

    def _run(self, batch: _Batch, call: calls.Call[Answers]) -> Answers:
        """Run ``call`` with the batch's timeout."""
        timeout_s = None
        if batch.has_long_timeout:
            timeout_s = max(SLOW_TIMEOUT_S, self._check_timeout_s)
            call = msgspec.structs.replace(call, backoff_s_max=CHECK_TIMEOUT_S, hedge_s=batch.hedge_s)
        return run_while_busy(self._client, call, timeout_s)

    def _ask(self, batch: _Batch, commands: list[Command]) -> Answers:
        return self._run(batch, calls.sets(commands, _new_id(), atomic=True))

    def _ask_cheaply(self, batch: _Batch) -> Answers:
        """Send a batch in the form that is cheapest for the cluster.

        A sharded cluster gets a non-atomic batch, which needs no two-phase commit. An unsharded cluster gets a
        transaction if possible, because a transaction needs only one idempotency id. An ordinary batch needs an id for
        each set, and storing an id costs as much as the set itself.
        """
        if tooling.is_sharded(self._client):
            return self._run(batch, calls.sets(batch.commands, _new_id(), atomic=False))
        if not self._keep_existing and not batch.is_risky and len(batch.keys) == len(batch.commands):
            return self._run(batch, calls.sets_in_txn(batch.commands, _new_id()))
        return self._ask(batch, batch.commands)

    def _confirm_oldest(self) -> None:
        batch = self._in_flight.popleft()
        self._await(batch)
        try:
            try:
                self._count(batch.numbers, batch.answers.result())
                self._window.record(batch.window_bytes, batch.took_s)
                self._last_confirmed = batch
            except (BadRequest, TooLarge) as error:
                self._find_refused(batch, error)
        except DkvError as error:
            for each in self._in_flight:
                self._await(each)
            self._may_have_stored_later_lines |= any(_may_have_stored(each) for each in self._in_flight)
            error.message = f"{error.message} {self.where_it_stands(error.outcome)}"
            raise

    def _await(self, batch: _Batch) -> None:
        """Wait until the batch has ended. Raises ``UnknownOutcome`` if the cluster stops answering before that."""
        if not batch.has_long_timeout:
            wait([batch.answers])
            return
        try:
            wait_while_alive(self._client, batch.answers, is_at_leader=True, timeout_s=self._check_timeout_s)
        except DkvError as error:
            raise UnknownOutcome(f"{error.message} {self.where_it_stands(Outcome.UNKNOWN)}") from None

    def _find_refused(self, batch: _Batch, refusal: DkvError) -> None:
        """Find the line for which a batch was refused, by sending its lines one by one."""
        for number, command in zip(batch.numbers, batch.commands, strict=True):
            try:
                if len(batch.numbers) == 1:
                    raise refusal
                self._count([number], self._ask(batch, [command]))
            except (BadRequest, TooLarge) as error:
                raise type(error)(f"Line {number} is refused: {error.message}") from error

    def _count(self, numbers: list[int], answers: Answers) -> None:
        for place, answer in enumerate(answers):
            if isinstance(answer, Answer):
                self.stored += 1
            elif isinstance(answer, CasMismatch):
                self.kept += 1
            else:
                self.next_line, self._may_have_stored_later_lines = numbers[place], place + 1 < len(answers)
                raise answer
        self.next_line = numbers[-1] + 1

    def where_it_stands(self, outcome: Outcome = Outcome.NOT_APPLIED) -> str:
        """Return a sentence that says what is stored, and how to continue."""
        perhaps_more = (
            ", and perhaps some after them" if outcome is Outcome.UNKNOWN or self._may_have_stored_later_lines else ""
        )
        return (
            f"The lines before {self.next_line} are stored{perhaps_more}; continue with --from-line {self.next_line}."
        )


def run_while_busy(client: Client, call: calls.Call[Answers], timeout_s: float | None = None) -> Answers:
    """Run ``call``, and retry it for up to ``BUSY_S_MAX`` while the cluster refuses it as busy."""
    until = time.monotonic() + BUSY_S_MAX
    while True:
        try:
            return tooling.run_call(client, call, timeout_s=timeout_s)
        except Busy as refusal:
            pause_s = refusal.retry_after_s or 1.0
            if time.monotonic() + pause_s > until:
                raise
        time.sleep(pause_s)


def find_leader(client: Client, key: str) -> None:
    """Make the client find the leader for a batch that begins with ``key``, so that it crosses a slow link only once.

    This is done with a small transaction that has the usual timeout, and asks for no values in the reply. It only reads
    the key, for which the access token must have rights anyway.
    """
    with suppress(BadRequest, TooLarge, Forbidden):  # The batch itself reports an invalid key.
        run_while_busy(client, calls.sets_in_txn([{"cmd": "get", "key": key}], _new_id()))


def _new_id() -> str:
    return secrets.token_urlsafe(12)


def _portions(all_lines: Iterable[bytes], first: int, window: TransferWindow) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the lines from ``first`` on in batches, each with the number of its first line."""
    lines = islice(all_lines, min(first - 1, sys.maxsize), None)
    head, fits = _read_one_batch(lines)
    if not fits:
        yield from _split(chain(head, lines), first, window)
    elif head:
        yield first, head


def _read_one_batch(lines: Iterator[bytes]) -> tuple[list[bytes], bool]:
    """Read lines until they end or exceed the limits of one batch. Return the lines, and whether they fit into one."""
    raws: list[bytes] = []
    size_bytes = 0
    records = 0
    for raw in lines:
        raws.append(raw)
        size_bytes += len(raw)
        records += not raw.isspace()
        if records > BATCH_LINES_MAX or size_bytes > BATCH_BYTES_MAX:
            return raws, False
    return raws, True


def _split(lines: Iterator[bytes], first: int, window: TransferWindow) -> Iterator[tuple[int, list[bytes]]]:
    raws: list[bytes] = []
    size_bytes = 0
    for raw in lines:
        size_bytes += len(raw)
        if raws and (size_bytes * IN_FLIGHT_MAX > window.size or len(raws) == BATCH_LINES_MAX):
            yield first, raws
            first = first + len(raws)
            raws = []
            size_bytes = len(raw)
        raws.append(raw)
    if raws:
        yield first, raws


def _may_have_stored(batch: _Batch) -> bool:
    error = batch.answers.exception()
    return not isinstance(error, DkvError) or error.outcome is Outcome.UNKNOWN
