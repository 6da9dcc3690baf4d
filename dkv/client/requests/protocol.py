"""Requests and replies, and the parsers that turn a reply into a value or a typed error. Does no I/O.

Invariant: an error reply counts as ``not_applied`` in only two cases. Either it is a redirect, or it is in dkv's error
format and its ``outcome`` or ``code`` says so. Any other error reply has the outcome ``unknown``. A malformed body is
never accepted as an answer, whatever the status.
"""

from base64 import b64decode
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import urlsplit

import msgspec

from dkv.errors import BY_CODE, DkvError, InternalError, LeaderHint, NotLeader
from dkv.protocol.error_body import parse_error

REPLY_BYTES_MAX = 256 * 1024 * 1024
"""The size limit for a reply. It is enough for the largest legitimate reply, such as a hundred values of 1 MiB."""

REDIRECTS = frozenset({307, 308})
"""The redirect statuses that the client follows. They guarantee that the request was not processed.

Other 3xx statuses are not followed, because they would turn a POST into a GET.
"""


_OF_AN_OUTAGE = frozenset({408, 429, *range(500, 600)})
"""The statuses with which a proxy says that no node can serve the request just now."""


class Overloaded(DkvError):
    """An error class that is never raised, and is kept only for programs that still catch it.

    Nodes report a full queue as ``Busy``.
    """

    code = "OVERLOADED"
    status = 503
    retryable = True


ERRORS: Mapping[str, type[DkvError]] = BY_CODE | {Overloaded.code: Overloaded}
"""The exception class for each error code."""


class Request(msgspec.Struct, frozen=True):
    """One HTTP request, without the node that it goes to."""

    method: str
    path: str
    body: bytes = b""
    headers: Mapping[str, str] = {}


class Reply(msgspec.Struct, frozen=True):
    """A whole HTTP reply. Names of headers are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class Refusal(msgspec.Struct, frozen=True):
    """A reply that is not a success. If ``retryable``, the same request may succeed elsewhere or later."""

    error: DkvError
    retryable: bool


class Garbage(ValueError):
    """The error for a reply with a 2xx status whose body does not have the expected form."""


Value = str | Any
"""The type of a key's value: ``str``, or ``bytes`` if bytes were stored.

It is declared with ``Any`` instead of ``bytes``. So a program that stores only text can use a value as a ``str``
without a cast.
"""


class Answer(msgspec.Struct, frozen=True):
    """A node's answer to one command.

    - ``val``: the value; None for a missing key and for a delete.
    - ``revision``: grows with each write of this key.
    - ``found``: whether the key had a value.
    - ``is_lost``: this get was part of a transaction, and its value cannot be returned. That happens if the first reply
      was lost, and the key changed before the retry. The cluster stores no values for answering retries.
    - ``created``, ``ttl``: set only if asked for; see ``Row``.
    """

    val: Value | None
    revision: int
    found: bool = True
    is_lost: bool = False
    created: int | None = None
    ttl: float | None = None


ABSENT = Answer(None, 0, found=False)
STORED = Answer(None, 0)


class _WireAnswer(msgspec.Struct, frozen=True):
    """An answer as it is sent: bytes are in base64, with ``type`` "bytes"."""

    val: str | None
    revision: int
    found: bool = True
    encoding: str = ""
    type: str = "text"
    lost: bool = False
    created: int | None = None
    ttl: float | None = None

    def answer(self) -> Answer:
        val: Value | None = self.val
        if self.encoding and self.val is not None:
            data = b64decode(self.val, validate=True)
            val = data if self.type == "bytes" else data.decode()
        return Answer(val, self.revision, self.found, self.lost, self.created, self.ttl)


class _WireTxn(msgspec.Struct, frozen=True):
    succeeded: bool
    replies: list[_WireAnswer]


class _FailedBatch(msgspec.Struct, frozen=True):
    code: str
    replies: list[dict[str, Any]]


_failed_batches = msgspec.json.Decoder(_FailedBatch)
_answers = msgspec.json.Decoder(_WireAnswer)
_txns = msgspec.json.Decoder(_WireTxn)
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, ValueError)
"""What parsing a bad reply raises. ``ValueError`` comes from invalid base64."""
_results = msgspec.json.Decoder(list[dict[str, Any]])
_unread_results = msgspec.json.Decoder(list[msgspec.Raw])


def parser[T](kind: type[T]) -> Callable[[Reply], T]:
    """Return the function that parses a reply as ``kind``, and raises ``Garbage``."""
    decode = msgspec.json.Decoder(kind).decode

    def parse(reply: Reply) -> T:
        try:
            return decode(reply.body)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Garbage(str(error)) from error

    return parse


def parse_answer(reply: Reply) -> Answer:
    """Parse the reply to one command. Raises ``Garbage``."""
    try:
        return _answers.decode(reply.body).answer()
    except _UNREADABLE as error:
        raise Garbage(str(error)) from error


def parse_txn(reply: Reply, then: int, otherwise: int) -> tuple[bool, list[Answer]]:
    """Parse a transaction's reply into whether it succeeded, and the answers. Raises ``Garbage``.

    ``then`` and ``otherwise`` are the numbers of commands in the two branches.
    """
    try:
        txn = _txns.decode(reply.body)
        answers = [each.answer() for each in txn.replies]
    except _UNREADABLE as error:
        raise Garbage(str(error)) from error
    if len(answers) != (then if txn.succeeded else otherwise):
        raise Garbage(f"the number of replies ({len(answers)}) differs from the number of commands")
    return txn.succeeded, answers


def parse_answers(reply: Reply, size: int) -> list[Answer | DkvError]:
    """Parse the reply to a batch of ``size`` commands into a list with one item for each command.

    A failed command does not raise. Its item is the ``DkvError`` instead of an ``Answer``.
    """
    try:
        return [_parse_result(row) for row in _of_size(_results.decode(reply.body), size)]
    except _UNREADABLE as error:
        raise Garbage(str(error)) from error


def parse_stored(reply: Reply, size: int) -> list[Answer | DkvError]:
    """Parse the reply to a batch of sets that all succeeded, without decoding each answer."""
    try:
        return [STORED] * len(_of_size(_unread_results.decode(reply.body), size))
    except _UNREADABLE as error:
        raise Garbage(str(error)) from error


def parse_stored_in_txn(reply: Reply, size: int) -> list[Answer | DkvError]:
    """Parse the reply to a transaction of ``size`` sets, which has no comparisons and asked for no replies."""
    if not parse_txn(reply, 0, 0)[0]:
        raise Garbage("a transaction without comparisons did not succeed")
    return [STORED] * size


def _of_size(rows: list[Any], size: int) -> list[Any]:
    if len(rows) != size:
        raise Garbage(f"{len(rows)} replies for {size} commands")
    return rows


def _parse_result(row: dict[str, Any]) -> Answer | DkvError:
    if "code" not in row:
        return msgspec.convert(row, _WireAnswer).answer()
    error = parse_error(row, ERRORS)
    return ABSENT if error.code == "KEY_NOT_FOUND" else error


def parse_absence(reply: Reply) -> Answer | None:
    """Return the answer ``ABSENT`` if this error reply only says that the key is missing, and otherwise None."""
    return ABSENT if parse_refusal(reply).error.code == "KEY_NOT_FOUND" else None


def parse_failed_answers(reply: Reply, size: int) -> list[Answer | DkvError] | None:
    """Parse the answers to a batch in which some command failed. Returns None if the whole batch was refused."""
    try:
        return [_parse_result(row) for row in _of_size(_failed_batches.decode(reply.body).replies, size)]
    except _UNREADABLE:  # This includes ``Garbage``.
        return None


def find_rest(document: Any, name: str) -> str | None:
    """Find the HTTP address of the node ``name`` in the reply of ``/nodes``, or return None."""
    lists = document.values() if isinstance(document, dict) else [document]
    rows = [row for rows in lists if isinstance(rows, list) for row in rows if isinstance(row, dict)]
    found = (row.get("rest") for row in rows if name in (row.get("name"), row.get("id"), row.get("identity")))
    return next((rest for rest in found if isinstance(rest, str)), None)


def parse_document(reply: Reply) -> Any:
    """Parse any JSON object or array, such as that of ``/status``. Raises ``Garbage``."""
    try:
        document = msgspec.json.decode(reply.body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Garbage(str(error)) from error
    if not isinstance(document, dict | list):
        raise Garbage(f"expected a JSON object, got a {type(document).__name__}")
    return document


def parse_refusal(reply: Reply) -> Refusal:
    """Parse a reply that is not 2xx into its error. A proxy's reply has an unknown outcome, unless it redirects."""
    try:
        error = parse_error(reply.body, ERRORS)
    except _UNREADABLE:
        if reply.status in REDIRECTS:
            return Refusal(NotLeader("The node redirected this request.", leader=_located(reply)), True)
        return garbled(reply, "not in dkv's error format")
    delay_s = error.retry_after_s
    if error.leader is None and reply.status in REDIRECTS:
        error.leader = _located(reply)
    error.retry_after_s = _retry_after_s(reply.headers.get("retry-after", "") if delay_s is None else delay_s)
    return Refusal(error, error.retryable)


def garbled(reply: Reply, why: str) -> Refusal:
    """Return a retryable ``Refusal`` for a reply that cannot be parsed.

    ``why`` describes the problem, and completes the message "The reply is …".

    The error normally gets ``Garbage`` as its ``__cause__``, which marks the reply as malformed. It does not if the
    status is one with which proxies report an outage, such as 502.
    """
    error = InternalError(f"The reply (status {reply.status}) is {why}: is this the address of a dkv node?")
    if reply.status not in _OF_AN_OUTAGE:
        error.__cause__ = Garbage(why)
    return Refusal(error, True)


def last_index(reply: Reply) -> int:
    """Return the index that the node had applied (``X-DKV-Index``), or 0 if the reply does not say."""
    text = reply.headers.get("x-dkv-index", "")
    return int(text) if text.isascii() and text.isdigit() and len(text) < 20 else 0


def _located(reply: Reply) -> LeaderHint | None:
    address = urlsplit(reply.headers.get("location", "")).netloc
    return LeaderHint("", address) if address else None


def _retry_after_s(value: float | str) -> float | None:
    """Parse a time to wait in seconds. HTTP dates, which dkv never sends, and absurd values give None."""
    try:
        seconds = float(value)
    except ValueError:
        return None
    return seconds if 0 <= seconds < 86_400 else None
