"""The messages between Raft peers and their encoding: MessagePack arrays, validated on receipt.

Names follow the Raft paper (Figure 2) and thesis (§4.2.3 leader stickiness, §6.4 ReadIndex, §9.6 pre-vote) where those
have one. Decoding never unpickles. Every message carries its sender's term.
"""

from collections.abc import Callable
from typing import Annotated, Final, get_args

import msgspec

from dkv.raft.contracts import Entry

REGULAR = 0
"""The type byte of a log entry that holds a payload for the state machine.

The type byte is the first byte of the entry's command (pysyncobj's ``_COMMAND_TYPE``).
"""
NO_OP = 1
"""The type byte of the empty log entry that a new leader appends first."""
CONFIGURATION = 2
"""The first byte of a command that changes the voters."""


Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""A term, index or offset in the range that the log's files can hold. The terms and indexes inside entries are checked
by ``Guard.check_entries`` instead.
"""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="kind", gc=False):
    term: Number


class AppendEntries(_Message, frozen=True, tag=1):
    """The leader's message with new log entries and its commit index. The entries follow ``previous_index``.

    ``quiet`` may be set on a message without entries. The follower then replies only if it rejects the message.

    ``acknowledged_index`` is the last index that the follower has acknowledged to this leader. It lets the follower
    notice that it has lost entries. It is set in the first message on a link and after a rejection, and is 0 otherwise.
    """

    previous_index: Number
    previous_term: Number
    commit_index: Number
    entries: list[Entry]
    quiet: bool = False
    acknowledged_index: Number = 0


class AppendReply(_Message, frozen=True, tag=2):
    """A follower's answer to ``AppendEntries`` or ``SnapshotNotice``.

    - ``success``: the follower's log matches the leader's up to, but not including, ``next_index``.
    - ``reset``: the leader should resend the entries from ``next_index`` on.
    - ``lazy``: no client watches at this follower or reads its local state. A busy leader may then skip the follower in
      some rounds of appends (``thrifty_quorum``).
    """

    next_index: Number
    success: bool
    reset: bool
    lazy: bool = False


class RequestVote(_Message, frozen=True, tag=3):
    """A candidate's request for a vote.

    ``transfer`` says that the current leader itself asked for this election. Voters then grant the request even though
    they have a working leader (thesis §4.2.3).
    """

    last_index: Number
    last_term: Number
    transfer: bool


class Vote(_Message, frozen=True, tag=4):
    """A granted vote. A refusal is not sent."""


class PreVote(_Message, frozen=True, tag=5):
    """Asks whether the receiver would vote for the sender in ``next_term``. It changes no state (thesis §9.6)."""

    next_term: Number
    last_index: Number
    last_term: Number


class PreVoteReply(_Message, frozen=True, tag=6):
    """The answer to the ``PreVote`` for ``next_term``."""

    next_term: Number
    granted: bool


class HigherTerm(_Message, frozen=True, tag=7):
    """Tells a peer that its term is over, because the sender's ``term`` is higher."""


class TimeoutNow(_Message, frozen=True, tag=8):
    """Tells a follower to start an election at once, for a leadership transfer (thesis §3.10)."""


class ReadProbe(_Message, frozen=True, tag=9):
    """Asks a voter to confirm that the sender is still the leader of ``term`` (ReadIndex, thesis §6.4)."""

    round: Number


class ReadProbeReply(_Message, frozen=True, tag=10):
    """Confirms a ``ReadProbe``: the sender knows of no higher term."""

    round: Number


class Receiving(_Message, frozen=True, tag=10):
    """A follower's signal that it is alive and still receiving a large message from the leader.

    It is encoded as a ``ReadProbeReply`` with the round number 0, which confirms no read. A leader of version 0.14 or
    older ignores such a reply. An ``AppendReply`` could not be used, because it would make such a leader send more
    entries.
    """

    round: Number = 0


class Receipt(_Message, frozen=True, tag=10):
    """A follower's signal that it has received the log entries up to ``index``. It is used only for flow control.

    The leader requests it with a ``ReadProbe`` whose round number is ``RECEIPT + index``, and it is encoded as the
    ``ReadProbeReply`` to that probe. Followers answer probes without waiting for a disk flush, so a receipt arrives
    sooner than an ``AppendReply``. It confirms no read.
    """

    round: Number

    @property
    def index(self) -> int:
        return self.round - RECEIPT


class ReadIndexRequest(_Message, frozen=True, tag=11):
    """A follower's request for a read index. ``ticket`` numbers the request, and the reply repeats it."""

    ticket: Number


class ReadIndexReply(_Message, frozen=True, tag=12):
    """The leader's answer to a ``ReadIndexRequest``.

    ``index`` covers every write that was acknowledged before the request arrived. The follower may serve its reads once
    it has applied the log up to that index.
    """

    ticket: Number
    index: Number


class SnapshotNotice(_Message, frozen=True, tag=13):
    """Tells a follower to download a snapshot, because the leader's log no longer has the entries that it needs.

    The message also counts as a heartbeat.
    """


class SnapshotPull(_Message, frozen=True, tag=14):
    """A follower's request for the next chunk of a snapshot.

    ``index`` identifies the leader's checkpoint by its log index, and 0 selects the newest one. ``offset`` is the
    position in that file at which the chunk should start.
    """

    index: Number
    offset: Number


class SnapshotChunk(_Message, frozen=True, tag=15):
    """One chunk of a snapshot.

    ``index`` identifies the checkpoint by its log index. ``offset`` is the chunk's position in that file, and
    ``size_bytes`` is the size of the whole file.
    """

    index: Number
    offset: Number
    size_bytes: Number
    data: bytes


WireMessage = (
    AppendEntries
    | AppendReply
    | RequestVote
    | Vote
    | PreVote
    | PreVoteReply
    | HigherTerm
    | TimeoutNow
    | ReadProbe
    | ReadProbeReply
    | ReadIndexRequest
    | ReadIndexReply
    | SnapshotNotice
    | SnapshotPull
    | SnapshotChunk
)
Message = WireMessage | Receiving | Receipt

RECEIPT: Final = 2**62
"""The base of the round numbers that turn a ``ReadProbe`` into a request for a delivery receipt.

Right after an append that ends at ``index``, the leader sends a probe with the round number ``RECEIPT + index``. The
follower's reply is decoded as a ``Receipt``. It shows that the append has arrived, and confirms no read.
"""

OF_READS = (ReadProbe, ReadProbeReply, Receiving, ReadIndexRequest, ReadIndexReply)
"""The message types of the ReadIndex protocol for linearizable reads.

Handling them changes neither the log nor the term, so they can be handled while the log is being flushed to disk.
``Receipt`` is not included, because it may trigger appends, which are sent only by a full iteration of the Raft loop.
"""

EARLY = (AppendEntries, SnapshotNotice, TimeoutNow, *OF_READS)
"""The messages that may be sent before the sender's log is flushed to disk (step 3 of the turn in ``host``).

They need only the sender's term to be on disk (thesis §10.2.1: a leader sends entries that are not on its own disk
yet). Votes and replies to appends count towards a majority, so they must wait for the flush.
"""

NAMES: dict[int, str] = {kind.__struct_config__.tag: kind.__name__ for kind in get_args(WireMessage)}
"""The name of each message type, by its tag."""

_decoder: msgspec.msgpack.Decoder[WireMessage] = msgspec.msgpack.Decoder(WireMessage)


class BadMessage(Exception):
    """The bytes are not a valid Raft message."""


encode: Final[Callable[[Message], bytes]] = msgspec.msgpack.Encoder().encode


def decode(data: bytes) -> Message:
    """Decode a message, or raise ``BadMessage``. Checks types and shapes; ``Guard`` checks the entries' content."""
    try:
        message = _decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:  # RecursionError: deep nesting
        raise BadMessage(str(error)) from None
    if type(message) is not ReadProbeReply or 0 < message.round < RECEIPT:
        return message
    return Receipt(message.term, message.round) if message.round else Receiving(message.term)


def name_of(data: bytes) -> str:
    """Return the name of the message in ``data`` without decoding it: one of ``NAMES``, or "" if it has none."""
    return NAMES.get(data[1], "") if len(data) > 1 else ""  # one byte for the array's length, then one for the tag
