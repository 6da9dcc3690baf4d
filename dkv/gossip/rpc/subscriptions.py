"""An RPC connection's subscriptions to events and to the log."""

from collections import deque
from typing import Final

import msgspec

from dkv.gossip.rpc import responses as rpc_responses
from dkv.gossip.serf.events import MemberChange, MemberEvent, QueryKey, QueryReceived, UserEventReceived
from dkv.gossip.serf.queries import PENDING_MAX

LINES_MAX: Final = 512
"""The number of recent log lines that ``LogTail`` keeps, as in Serf's log buffer."""

LEVELS: Final = ("TRACE", "DEBUG", "INFO", "WARN", "ERR")
"""Serf's log levels, from the least to the most important."""


class LogLine(msgspec.Struct, frozen=True):
    """A log line. ``text`` is complete, as ``2026/11/23 08:09:25 [INFO] agent: ...``; ``level`` is in ``LEVELS``."""

    level: str
    text: str


def is_at_least(line: LogLine, level: str) -> bool:
    """Return whether ``line`` has ``level`` or a more important one."""
    return LEVELS.index(line.level) >= LEVELS.index(level)


class LogTail:
    """The last lines of the log, which ``serf monitor`` shows first."""

    def __init__(self) -> None:
        self._lines: deque[LogLine] = deque(maxlen=LINES_MAX)

    def append(self, line: LogLine) -> None:
        assert line.level in LEVELS, f"a log line has the unknown level {line.level}"
        self._lines.append(line)

    def since(self, level: str) -> list[LogLine]:
        """Return the lines of ``level`` and above, oldest first."""
        return [line for line in self._lines if is_at_least(line, level)]


STREAMS_MAX: Final = 64
"""The maximum number of event streams on one RPC connection. The ``serf`` command opens only one."""

KINDS_MAX: Final = 64
"""The maximum number of event kinds that a client may list when it subscribes to an event stream."""

_USER = "user"
_QUERY = "query"
_ALL = "*"
_NAMED: Final = (_USER, _QUERY)
_KINDS: Final = frozenset({*MemberChange, *_NAMED, _ALL})

StreamedEvent = MemberEvent | UserEventReceived | QueryReceived


class Refused(Exception):
    """An RPC command is refused. The message has Serf's wording."""


class _Filter(msgspec.Struct, frozen=True):
    """A filter for an RPC client's event stream, which selects the events of one ``kind``.

    If ``name`` is not empty, only user events or queries with that name are selected.
    """

    kind: str
    name: str = ""

    def passes(self, kind: str, name: str) -> bool:
        return self.kind == _ALL or (self.kind == kind and self.name in ("", name))


def _read_filters(kinds: str) -> tuple[_Filter, ...]:
    """Parse a list of event filters, such as ``member-join,user:deploy``. Raises ``Refused``."""
    if kinds.count(",") >= KINDS_MAX:
        raise Refused("Invalid event filter")
    filters = []
    for each in kinds.split(","):
        kind, _, name = each.strip().partition(":")
        if kind not in _KINDS or (name and kind not in _NAMED):
            raise Refused("Invalid event filter")
        filters.append(_Filter(kind, name))
    return tuple(filters)


class Subscriptions:
    """The event streams and the log subscription of one RPC connection.

    Each is identified by the sequence number of the request that opened it.
    """

    def __init__(self) -> None:
        self._streams: dict[int, tuple[_Filter, ...]] = {}
        self._monitor: tuple[int, str] | None = None
        self._queries: dict[int, QueryKey] = {}
        self._ids = 0

    def open_stream(self, sequence: int, kinds: str) -> None:
        """Subscribe to the events of ``kinds``. Raises ``Refused``."""
        if sequence in self._streams:
            raise Refused("Stream with given sequence exists")
        if len(self._streams) >= STREAMS_MAX:
            raise Refused(f"{STREAMS_MAX} streams are open already")
        self._streams[sequence] = _read_filters(kinds)

    def open_monitor(self, sequence: int, level: str) -> str:
        """Subscribe the client to log lines of ``level`` and above. Return the level in upper case, or raise
        ``Refused``.
        """
        if self._monitor is not None:
            raise Refused("Monitor already exists")
        if level.upper() not in LEVELS:
            raise Refused(f"Unknown log level: {level.upper()}")
        self._monitor = sequence, level.upper()
        return level.upper()

    def stop(self, sequence: int) -> None:
        """Close the stream or monitor with this sequence number, if there is one."""
        self._streams.pop(sequence, None)
        if self._monitor is not None and self._monitor[0] == sequence:
            self._monitor = None

    def query(self, id: int) -> QueryKey | None:
        """Return the query that was streamed to the client under ``id``, if it is still known."""
        return self._queries.get(id)

    def records(self, event: StreamedEvent) -> list[bytes]:
        """Return one encoded message for each of the client's event streams whose filter matches ``event``."""
        kind, name = _kind(event)
        listening = [
            sequence for sequence, filters in self._streams.items() if any(each.passes(kind, name) for each in filters)
        ]
        return [rpc_responses.header(sequence) + self._record(event) for sequence in listening]

    def log_records(self, *lines: LogLine) -> list[bytes]:
        """Encode the log lines at or above the level that the client subscribed to. Return [] without a
        subscription.
        """
        if self._monitor is None:
            return []
        sequence, level = self._monitor
        shown = [line for line in lines if is_at_least(line, level)]
        return [rpc_responses.header(sequence) + rpc_responses.log_record(line.text) for line in shown]

    def _record(self, event: StreamedEvent) -> bytes:
        match event:
            case MemberEvent():
                return rpc_responses.member_record(event.change, [event.member])
            case UserEventReceived():
                return rpc_responses.user_record(event.ltime, event.name, event.payload, coalesce=event.coalesce)
            case QueryReceived():
                return rpc_responses.query_record(self._number(event.key), event.key.ltime, event.name, event.payload)

    def _number(self, key: QueryKey) -> int:
        """Assign and return the id with which the client can answer a query. Only the last ``PENDING_MAX`` ids are
        kept.
        """
        self._ids += 1
        self._queries[self._ids] = key
        self._queries.pop(self._ids - PENDING_MAX, None)
        return self._ids


def _kind(event: StreamedEvent) -> tuple[str, str]:
    """Return an event's ``(kind, name)``, for matching against stream filters such as ``user:deploy``.

    Only user events and queries have a name.
    """
    match event:
        case MemberEvent():
            return event.change, ""
        case UserEventReceived():
            return _USER, event.name
        case QueryReceived():
            return _QUERY, event.name
