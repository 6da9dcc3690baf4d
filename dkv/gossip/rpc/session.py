"""The state of one RPC connection, as opened by commands such as ``serf members``. This module does no I/O.

``receive`` takes the client's bytes, ``deliver`` takes gossip events, and ``log`` takes log lines. ``data_to_send``
returns the bytes for the client. If a join names a host, the I/O layer must resolve that name (see ``pending_joins``).

The session behaves like HashiCorp's Serf agent. Even the error messages are the same, because scripts parse them.
"""

import hmac
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from dkv.gossip.kernel import Kernel, KernelEvent
from dkv.gossip.rpc import responses as rpc_responses
from dkv.gossip.rpc.inquiries import RpcInquiries
from dkv.gossip.rpc.requests import (
    Ask,
    Auth,
    ChangeKeys,
    Event,
    ForceLeave,
    GetCoordinate,
    Handshake,
    Join,
    Leave,
    ListKeys,
    Members,
    Monitor,
    Request,
    RequestReader,
    Respond,
    Stats,
    Stop,
    Stream,
    Tags,
    Unsupported,
)
from dkv.gossip.rpc.subscriptions import LogLine, LogTail, Refused, Subscriptions
from dkv.gossip.serf.events import (
    Departed,
    JoinSettled,
    MemberEvent,
    QueryAcked,
    QueryAnswered,
    QueryFinished,
    QueryReceived,
    UserEventReceived,
)
from dkv.gossip.serf.expressions import BadExpression, Expression
from dkv.gossip.serf.queries import ResponseRefused, TooManyQueries
from dkv.gossip.serf.serf import Leaving
from dkv.gossip.wire.internal_queries import Member
from dkv.gossip.wire.limits import BadPacket, TooLarge
from dkv.gossip.wire.particulars import Address


def select(members: Iterable[Member], wanted: Members) -> list[Member]:
    """Return the members whose tags, status and name match ``wanted``, in order. Raises ``BadExpression``."""
    tags = {tag: _anchored(pattern) for tag, pattern in wanted.tags.items()}
    status = _anchored(wanted.status)
    name = _anchored(wanted.name)
    return [
        member
        for member in members
        if (not wanted.status or status.found_in(member.status.name.lower()))
        and (not wanted.name or name.found_in(member.node))
        and all(expression.found_in(member.tags.get(tag, "")) for tag, expression in tags.items())
    ]


def _anchored(pattern: str) -> Expression:
    """Compile ``pattern`` with ``^`` before it and ``$`` after it.

    As in Serf, the pattern is not put in parentheses first, so ``a|b`` becomes ``^a|b$``.
    """
    return Expression(f"^{pattern}$")


VERSION: Final = 1

RECORDS_BYTES_MAX: Final = 1024 * 1024
"""If an RPC connection has more unsent output than this, new events, log lines and query answers are dropped.

This limits the memory used for a client that does not read. HashiCorp's Serf agents drop such messages too.
"""

OUTPUT_BYTES_MAX: Final = 32 * 1024 * 1024
"""An RPC connection is closed if it has more unsent output than this.

The limit leaves room for several responses of the maximum size.
"""

NO_COORDINATES: Final = "this member keeps no network coordinates"


class PendingJoin(msgspec.Struct, frozen=True):
    """A join request that waits for the I/O layer to resolve ``places`` (``HOST:PORT``, ``HOST`` or an address).

    The I/O layer reports the result with ``RpcSession.looked_up``.
    """

    sequence: int
    places: tuple[str, ...]
    replay: bool


class RpcSession:
    """The state of one RPC connection.

    Once ``closed`` is set, the I/O layer sends the remaining output and closes the connection.
    """

    def __init__(
        self,
        kernel: Kernel,
        *,
        log_tail: LogTail,
        stats: Callable[[], Mapping[str, Mapping[str, str]]],
        token: str = "",
        own_tags: frozenset[str] = frozenset(),
    ) -> None:
        """Create an RPC session.

        The callback ``stats`` returns additional sections for the output of ``serf info``. If ``token`` is not empty,
        the client must authenticate with it. ``own_tags`` names the tags that the node sets itself, which clients may
        not change.
        """
        self.closed = False
        self._kernel = kernel
        self._serf = kernel.serf
        self._log_tail = log_tail
        self._stats = stats
        self._token = token
        self._own_tags = own_tags
        self._reader = RequestReader()
        self._subscriptions = Subscriptions()
        self._has_handshake = False
        self._authenticated = not token
        self._output = bytearray()
        self._pending_joins: list[PendingJoin] = []
        self._joins: dict[int, tuple[int, Mapping[str, str]]] = {}
        self._inquiries = RpcInquiries(self._serf, self._answer, self._record)
        self._leaves: list[int] = []

    # --- for the shell ------------------------------------------------------------------------------------------------

    def receive(self, data: bytes, now: float) -> None:
        """Add received bytes, and serve the requests that are complete."""
        try:
            requests = self._reader.feed(data)
        except BadPacket:
            self.closed = True
            return
        for request in requests:
            if self.closed:
                return
            self._serve(request, now)

    def data_to_send(self) -> bytes:
        """Remove and return the bytes that are waiting to be sent to the client."""
        data = bytes(self._output)
        self._output.clear()
        return data

    def pending_joins(self) -> list[PendingJoin]:
        """Remove and return the join requests whose host names the I/O layer must resolve."""
        pending_joins, self._pending_joins = self._pending_joins, []
        return pending_joins

    def looked_up(
        self, pending_join: PendingJoin, addresses: Sequence[Address], failures: Mapping[str, str], now: float
    ) -> None:
        """Continue a join request after its host names have been resolved to ``addresses``.

        ``failures`` maps each name that could not be resolved to the reason.
        """
        try:
            number = self._kernel.join(addresses, now, replay=pending_join.replay)
        except Leaving as error:
            self._answer(pending_join.sequence, str(error), rpc_responses.joined_body(0))
            return
        self._joins[number] = pending_join.sequence, failures

    def deliver(self, event: KernelEvent, now: float) -> None:
        """Handle an event of the gossip state machine. Each session receives all events, and ignores
        irrelevant ones.
        """
        match event:
            case MemberEvent() | UserEventReceived() | QueryReceived():
                for record in self._subscriptions.records(event):
                    self._record(record)
            case QueryAcked() | QueryAnswered() | QueryFinished():
                self._inquiries.deliver(event)
            case JoinSettled() if event.join in self._joins:
                self._answer_join(event)
            case Departed():
                for sequence in self._leaves:
                    self._answer(sequence)
                self._leaves.clear()

    def log(self, line: LogLine) -> None:
        """Send a new log line to the client, if it monitors the log."""
        for record in self._subscriptions.log_records(line):
            self._record(record)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _serve(self, request: Request, now: float) -> None:
        sequence = request.sequence
        command = request.command
        refusal = self._refusal(request)
        if refusal:
            self._answer(sequence, refusal)
            return
        try:
            self._perform(request, now)
        except (Refused, Leaving, ResponseRefused, TooLarge, TooManyQueries) as error:
            self._answer(sequence, str(error))
        except BadExpression:
            self.closed = True  # Serf's agent also closes without a response.
        if isinstance(command, Unsupported):
            self.closed = True

    def _refusal(self, request: Request) -> str:
        """Return the error for a command that is not allowed in the connection's state, or "" if it is allowed."""
        command = request.command
        if isinstance(command, Handshake):
            if self._has_handshake:
                return "Handshake already performed"
            return "" if command.version == VERSION else "Unsupported IPC version"
        if not self._has_handshake:
            self.closed = True
            return "Handshake required"
        if not self._authenticated and not isinstance(command, Auth | Unsupported):
            return "Authentication required"
        return ""

    def _perform(self, request: Request, now: float) -> None:
        sequence = request.sequence
        command = request.command
        match command:
            case Handshake():
                self._has_handshake = True
            case Auth():
                self._authenticate(command)
            case Event():
                self._serf.user_event(command.name, command.payload, coalesce=command.coalesce)
            case ForceLeave():
                self._serf.force_leave(command.node, now, prune=command.prune)
            case Tags():
                self._change_tags(command)
            case Stream():
                self._subscriptions.open_stream(sequence, command.kinds)
            case Stop():
                self._subscriptions.stop(command.sequence)
            case Respond():
                self._respond(command, now)
            case Unsupported():
                raise Refused("Unsupported command")
            case _:
                self._perform_with_body(request, now)
                return
        self._answer(sequence)

    def _perform_with_body(self, request: Request, now: float) -> None:
        """Perform an RPC command whose result is more than an immediate, empty response.

        There are three cases: the response has a body, the response is sent later, or it is followed by a stream of
        events, log lines or query answers.
        """
        sequence = request.sequence
        command = request.command
        match command:
            case Members():
                self._answer(sequence, "", rpc_responses.members_body(select(self._serf.members(), command)))
            case Stats():
                self._answer(sequence, "", rpc_responses.stats_body(self._all_stats()))
            case Monitor():
                level = self._subscriptions.open_monitor(sequence, command.level)
                self._answer(sequence)
                for record in self._subscriptions.log_records(*self._log_tail.since(level)):
                    self._record(record)
            case GetCoordinate():
                self._answer(sequence, NO_COORDINATES, rpc_responses.no_coordinate_body())
            case Join():
                self._pending_joins.append(PendingJoin(sequence, command.existing, command.replay))
            case Leave():
                self._leaves.append(sequence)
                self._serf.leave(now)
            case Ask():
                self._inquiries.ask(sequence, command, now)
            case ListKeys() | ChangeKeys():
                self._inquiries.ask_about_keys(sequence, command, now)

    def _authenticate(self, command: Auth) -> None:
        if not hmac.compare_digest(command.token.encode(), self._token.encode()):
            raise Refused("Invalid authentication token")
        self._authenticated = True

    def _change_tags(self, command: Tags) -> None:
        protected = sorted(self._own_tags & {*command.tags, *command.delete})
        if protected:
            raise Refused(f"the tags {', '.join(protected)} are the node's own and cannot be changed")
        ourselves = self._serf.ourselves
        tags = {tag: value for tag, value in (ourselves.tags if ourselves else {}).items() if tag not in command.delete}
        self._serf.set_tags({**tags, **command.tags})

    def _respond(self, command: Respond, now: float) -> None:
        key = self._subscriptions.query(command.id)
        if key is None:
            raise Refused("No pending queries matching ID")
        self._serf.respond(key, command.payload, now)

    def _all_stats(self) -> dict[str, dict[str, str]]:
        stats = {section: dict(values) for section, values in self._stats().items()}
        ourselves = self._serf.ourselves
        stats.setdefault("agent", {}).setdefault("name", self._serf.name)
        stats.setdefault("runtime", {})
        counted = {name: str(value) for name, value in self._serf.stats().items()}
        encrypted = str(self._serf.keyring is not None).lower()
        health = str(self._kernel.swim.awareness.score)
        stats["serf"] = {**counted, "encrypted": encrypted, "health_score": health, **stats.get("serf", {})}
        stats["tags"] = dict(ourselves.tags) if ourselves else {}
        stats.setdefault("event_handlers", {})
        return stats

    # --- answers ------------------------------------------------------------------------------------------------------

    def _answer_join(self, settled: JoinSettled) -> None:
        sequence, failures = self._joins.pop(settled.join)
        reasons = dict(failures) | {f"{host}:{port}": reason for (host, port), reason in settled.refusals.items()}
        error = "" if settled.joined else _joined_errors(reasons)
        self._answer(sequence, error, rpc_responses.joined_body(settled.joined))

    def _answer(self, sequence: int, error: str = "", body: bytes = b"") -> None:
        self._output += rpc_responses.header(sequence, error) + body
        self.closed = self.closed or len(self._output) > OUTPUT_BYTES_MAX

    def _record(self, record: bytes) -> None:
        if len(self._output) < RECORDS_BYTES_MAX:
            self._output += record


def _joined_errors(refusals: Mapping[str, str]) -> str:
    """Format join errors as Serf's agent does."""
    count = f"{len(refusals)} error{'' if len(refusals) == 1 else 's'} occurred"
    return f"{count}:\n" + "".join(f"\t* Failed to join {place}: {why}\n" for place, why in refusals.items()) + "\n"
