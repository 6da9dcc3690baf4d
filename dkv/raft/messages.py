"""The messages between Raft peers and their encoding: MessagePack arrays, validated on receipt.

Names follow the Raft paper (Figure 2) and thesis (§4.2.3 leader stickiness, §6.4 ReadIndex, §9.6 pre-vote) where those
have one. Decoding never unpickles. Every message carries its sender's term.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, get_args

import msgspec

from dkv.raft.contracts import Entry

REGULAR = 0
"""The first byte of an entry's command (pysyncobj's ``_COMMAND_TYPE``), if it is a payload for the state machine."""
NO_OP = 1
"""The first byte of the command in a new leader's first entry."""
CONFIGURATION = 2
"""The first byte of a command that changes the voters."""


Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
"""A term, index or offset in the range that the log's files can hold. The terms and indexes inside entries are checked
by ``Guard.check_entries`` instead.
"""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="kind", gc=False):
    term: Number


class AppendEntries(_Message, frozen=True, tag=1):
    """The leader's entries that follow (``previous_index``, ``previous_term``), and its commit index.

    ``quiet`` marks a message without entries that the receiver answers only if it refuses it. ``acknowledged_index`` is
    the last index that the receiver has acknowledged to this leader, which lets the receiver notice that it has lost
    entries. It is set in the first message on a link and after a refusal, and is 0 otherwise.
    """

    previous_index: Number
    previous_term: Number
    commit_index: Number
    entries: list[Entry]
    quiet: bool = False
    acknowledged_index: Number = 0


class AppendReply(_Message, frozen=True, tag=2):
    """A follower's answer to ``AppendEntries`` or ``SnapshotNotice``.

    ``success`` says that the follower's log equals the leader's before ``next_index``. ``reset`` asks the leader to
    resend from ``next_index`` on. ``lazy`` says that no client watches at this follower or reads its local state. A
    busy leader may then skip this follower in some rounds of appends (``thrifty_quorum``).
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

    On the wire it is a ``ReadProbeReply`` for round 0, which confirms no read. That form was chosen because a leader of
    version 0.14 or older ignores it, whereas any ``AppendReply`` would make that leader send another window of entries.
    """

    round: Number = 0


class Receipt(_Message, frozen=True, tag=10):
    """A follower's signal, for flow control, that it has received the append that ends at ``index``.

    On the wire it is the ``ReadProbeReply`` to a probe for round ``RECEIPT + index``, so followers send it without
    waiting for a disk flush. It confirms no read.
    """

    round: Number

    @property
    def index(self) -> int:
        return self.round - RECEIPT


class ReadIndexRequest(_Message, frozen=True, tag=11):
    """A follower's request for a read index. ``ticket`` numbers the request, and the reply repeats it."""

    ticket: Number


class ReadIndexReply(_Message, frozen=True, tag=12):
    """The leader's read index: every write acknowledged before the request arrived lies at or before ``index``."""

    ticket: Number
    index: Number


class SnapshotNotice(_Message, frozen=True, tag=13):
    """Tells a follower to pull a snapshot, because the leader's log no longer has the follower's next entry. Also
    counts as a heartbeat.
    """


class SnapshotPull(_Message, frozen=True, tag=14):
    """Asks for the bytes from ``offset`` on of the checkpoint at ``index``. Index 0 means the newest checkpoint."""

    index: Number
    offset: Number


class SnapshotChunk(_Message, frozen=True, tag=15):
    """The bytes at ``offset`` of the checkpoint at ``index``. ``size_bytes`` is the size of the whole checkpoint."""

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
"""The offset that marks a ``ReadProbe`` as a request for a delivery receipt instead of a read confirmation.

The leader sends a probe for round ``RECEIPT + index`` right after the append that ends at ``index``. The follower's
reply is decoded as a ``Receipt``.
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
