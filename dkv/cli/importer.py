"""The ``Importer`` of ``dkv import`` turns the lines of an export into batches of sets, and keeps several in flight.

Invariant: the batches in flight have no key in common, and are confirmed in the order of their lines. So the last line
of a key wins, and whatever ends an import, it can go on from one line and comes to the same state.
"""

from __future__ import annotations

import secrets
import threading
from base64 import b64decode
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from typing import BinaryIO, Final

import msgspec

from dkv.client import arguments, calls
from dkv.client.calls import Command
from dkv.client.protocol import Answer
from dkv.client.sync import Client
from dkv.errors import BadRequest, CasMismatch, DkvError, Outcome, TooLarge
from dkv.kv.commands import KEY_BYTES_MAX, SYSTEM_PREFIX, VALUE_BYTES_MAX

BATCH_LINES_MAX: Final = 1000
BATCH_BYTES_MAX: Final = 1024 * 1024
"""Of lines sent at once: what a node takes, with room for what JSON adds."""

LINE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The largest value is 6 MiB of JSON where each of its characters is an escape; whatever is longer is no export."""

IN_FLIGHT_MAX: Final = 4
"""One that is being sent, one on its way to the followers, one that is applied, and one to spare."""


class Line(msgspec.Struct, forbid_unknown_fields=True):
    """One key of an export; also one of ``items`` of ``GET /v1/kv``. ``revision`` belongs to the cluster that it came
    from, and is ignored."""

    key: str
    val: str
    ttl: float | None = None
    revision: int | None = None
    encoding: str | None = None
    type: str | None = None


_decode = msgspec.json.Decoder(Line).decode


Answers = list[Answer | DkvError]


@dataclass(slots=True)
class _Batch:
    """``is_odd``: a node might refuse a line of it. Such a batch flies alone, so that nothing behind it is stored."""

    numbers: list[int] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    keys: set[str] = field(default_factory=set)
    size_bytes: int = 0
    is_odd: bool = False
    answers: Future[Answers] = field(default_factory=Future)


class Importer:
    """``next_line``: all before it are dealt with."""

    def __init__(self, client: Client, *, keep: bool, first: int) -> None:
        self._client = client
        self._keep = keep
        self._in_flight: deque[_Batch] = deque()
        self._may_split = True
        self._is_ahead = False
        """Lines behind ``next_line`` may have been stored."""
        self.next_line = first
        self.stored = self.kept = 0

    def run(self, file: BinaryIO) -> Iterator[None]:
        """Yields after each batch. Raises ``DkvError`` with the line from which to go on."""
        batch, first = _Batch(is_odd=True), self.next_line  # The first one finds the leader, or what is wrong.
        for number, raw in enumerate(iter(lambda: file.readline(LINE_BYTES_MAX + 1), b""), 1):
            if number < first or raw.isspace():
                continue
            try:
                command = self._command(raw)
            except ValueError as error:
                self._finish(batch)
                raise BadRequest(f"Line {number} is no key of an export: {error}. {self.where_it_stands()}") from None
            if len(batch.numbers) == BATCH_LINES_MAX or (
                batch.numbers and batch.size_bytes + len(raw) > BATCH_BYTES_MAX
            ):
                self._send(batch)
                yield
                batch = _Batch()
            key = command["key"]
            batch.numbers.append(number)
            batch.commands.append(command)
            batch.keys.add(key)
            batch.size_bytes += len(raw)
            if not 0 < len(key) <= KEY_BYTES_MAX // 4 or key[0] == SYSTEM_PREFIX or len(raw) > VALUE_BYTES_MAX:
                batch.is_odd = True
        self._finish(batch)

    def _command(self, raw: bytes) -> Command:
        """Raises ``ValueError``."""
        if len(raw) > LINE_BYTES_MAX:
            raise ValueError(f"it has more than {LINE_BYTES_MAX} bytes")
        try:
            line = _decode(raw)
            command: Command = {"cmd": "set", "key": line.key, "val": line.val}
            if line.encoding is not None:
                _add_encoding(command, line)
            elif line.type == "bytes":
                raise ValueError('its type is bytes, which need "encoding": "base64"')
            if line.ttl is not None:
                command["ttl"] = arguments.ttl("ttl", line.ttl)
        except (ValueError, DkvError) as error:  # msgspec's errors, and UnicodeDecodeError
            cut = "" if raw.endswith(b"\n") else "; it has no end, as if the file had been cut off there"
            raise ValueError(f"{str(error).rstrip('.')}{cut}") from None
        if self._keep:
            command["cas"] = 0
        return command

    def _send(self, batch: _Batch) -> None:
        flying = self._in_flight
        while flying and (
            batch.is_odd
            or flying[0].is_odd
            or flying[0].answers.done()
            or len(flying) == IN_FLIGHT_MAX
            or any(not batch.keys.isdisjoint(each.keys) for each in flying)
        ):
            self._confirm_oldest()
        flying.append(batch)
        threading.Thread(target=self._fly, args=(batch,), daemon=True).start()  # Ctrl-C waits for no daemon.

    def _finish(self, last: _Batch) -> None:
        if last.numbers:
            self._send(last)
        while self._in_flight:
            self._confirm_oldest()

    def _fly(self, batch: _Batch) -> None:
        try:
            batch.answers.set_result(self._ask(batch.commands))
        except Exception as error:
            batch.answers.set_exception(error)

    def _ask(self, commands: list[Command]) -> Answers:
        """An import needs no two-phase commit, but a node before 0.7 refuses to go without."""
        if self._may_split and self._client._session.nodes.routes.is_sharded:
            try:
                return self._client._run(calls.sets(commands, secrets.token_hex(12), atomic=False))
            except BadRequest:
                self._may_split = False
        return self._client._run(calls.sets(commands, secrets.token_hex(12), atomic=True))

    def _confirm_oldest(self) -> None:
        batch = self._in_flight.popleft()
        try:
            try:
                self._count(batch.numbers, batch.answers.result())
            except (BadRequest, TooLarge) as error:
                self._find_refused(batch, error)
        except DkvError as error:
            wait([each.answers for each in self._in_flight])
            self._is_ahead |= any(_may_have_stored(each) for each in self._in_flight)
            error.message = f"{error.message} {self.where_it_stands(error.outcome)}"
            raise

    def _find_refused(self, batch: _Batch, refusal: DkvError) -> None:
        """One of its lines is at fault, and the node does not say which."""
        for number, command in zip(batch.numbers, batch.commands, strict=True):
            try:
                if len(batch.numbers) == 1:
                    raise refusal
                self._count([number], self._ask([command]))
            except (BadRequest, TooLarge) as error:
                raise type(error)(f"Line {number} is refused: {error.message}") from error

    def _count(self, numbers: list[int], answers: Answers) -> None:
        for place, answer in enumerate(answers):
            if isinstance(answer, Answer):
                self.stored += 1
            elif isinstance(answer, CasMismatch):
                self.kept += 1
            else:
                self.next_line, self._is_ahead = numbers[place], place + 1 < len(answers)
                raise answer
        self.next_line = numbers[-1] + 1

    def where_it_stands(self, outcome: Outcome = Outcome.NOT_APPLIED) -> str:
        """For whoever wants to go on."""
        doubt = ", and perhaps some behind them" if outcome is Outcome.UNKNOWN or self._is_ahead else ""
        return f"The lines before {self.next_line} are stored{doubt}; go on with --from-line {self.next_line}."


def _add_encoding(command: Command, line: Line) -> None:
    """Raises ``ValueError``."""
    if line.encoding != "base64":
        raise ValueError('the only encoding is "base64"')
    data = b64decode(line.val, validate=True)
    if line.type == "text":
        command["val"] = data.decode()
    else:
        command["encoding"] = line.encoding


def _may_have_stored(batch: _Batch) -> bool:
    error = batch.answers.exception()
    return not isinstance(error, DkvError) or error.outcome is Outcome.UNKNOWN
