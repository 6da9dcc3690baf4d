"""The outputs of the ``Serf`` state machine: events for its user, and actions for the layers below it."""

from collections.abc import Mapping
from enum import StrEnum

import msgspec

from dkv.gossip.wire.encryption import Keyring
from dkv.gossip.wire.internal_queries import Member
from dkv.gossip.wire.particulars import Address


class MemberChange(StrEnum):
    """The kinds of member events, with Serf's names."""

    JOIN = "member-join"
    LEAVE = "member-leave"
    FAILED = "member-failed"
    UPDATE = "member-update"
    REAP = "member-reap"


class Level(StrEnum):
    """The levels of log lines, with Serf's names."""

    DEBUG = "DEBUG"
    INFO = "INFO"
    WARN = "WARN"
    ERR = "ERR"


class QueryKey(msgspec.Struct, frozen=True):
    """Identifies a query by its Lamport time and its random id."""

    ltime: int
    id: int


# --- events for the user ----------------------------------------------------------------------------------------------


class MemberEvent(msgspec.Struct, frozen=True):
    """A member's status or tags have changed.

    ``member`` is the new state. If the member was removed from the member list (*reaped*), it is the last known state.
    """

    change: MemberChange
    member: Member


class UserEventReceived(msgspec.Struct, frozen=True):
    """A user event has arrived. Each event is delivered once, including the events that this member sent.

    If ``coalesce`` is set, only the newest event with this name matters.
    """

    ltime: int
    name: str
    payload: bytes
    coalesce: bool


class QueryReceived(msgspec.Struct, frozen=True):
    """A query arrived. Answer it at most once, with ``Serf.respond``, before ``deadline``.

    Internal queries are answered by Serf itself and cause no such event.
    """

    key: QueryKey
    name: str
    payload: bytes
    source_node: str
    deadline: float


class QueryAcked(msgspec.Struct, frozen=True):
    """The member ``node`` acknowledged one of our queries."""

    key: QueryKey
    node: str


class QueryAnswered(msgspec.Struct, frozen=True):
    """The member ``node`` answered one of our queries."""

    key: QueryKey
    node: str
    payload: bytes


class QueryFinished(msgspec.Struct, frozen=True):
    """One of our queries has reached its timeout, and takes no more answers."""

    key: QueryKey


class NameConflictSettled(msgspec.Struct, frozen=True):
    """The result of the cluster's vote on which of two members with the same name may keep that name.

    ``responses`` is the number of members that answered. ``matching`` is how many of them have this member's address on
    record for the name. If ``lost`` is true, this member should shut down, as HashiCorp's Serf agents do, because each
    name must be unique in the cluster.
    """

    lost: bool
    matching: int
    responses: int


class Departed(msgspec.Struct, frozen=True):
    """This member's graceful leave is complete: the other members had time to learn of it, and the sockets
    may close.
    """


class Note(msgspec.Struct, frozen=True):
    """A line for the log."""

    level: Level
    text: str


class JoinSettled(msgspec.Struct, frozen=True):
    """The result of ``Kernel.join``: how many addresses were ``joined``, and why each of the others failed."""

    join: int
    joined: int
    refusals: Mapping[Address, str]


# --- actions for the layers below -------------------------------------------------------------------------------------


class SendUserMessage(msgspec.Struct, frozen=True):
    """Asks the SWIM layer to send ``payload`` once over UDP, in a packet of its own."""

    address: Address
    payload: bytes


class Reconnect(msgspec.Struct, frozen=True):
    """Try to exchange states with a failed member (``Swim.join``). The result is not reported."""

    address: Address


class Advertise(msgspec.Struct, frozen=True):
    """Our tags have changed: announce ``meta``, the encoded tags, to all members (``Swim.update_meta``)."""

    meta: bytes


class Rekey(msgspec.Struct, frozen=True):
    """Use this keyring for packets and streams from now on, and save it to disk."""

    keyring: Keyring


class LeaveSwim(msgspec.Struct, frozen=True):
    """Asks the SWIM layer to announce that this member is gone (``Swim.leave``).

    This is the second step of a graceful leave. It follows the Serf layer's broadcast that this member intends to
    leave.
    """


SerfEvent = (
    MemberEvent
    | UserEventReceived
    | QueryReceived
    | QueryAcked
    | QueryAnswered
    | QueryFinished
    | NameConflictSettled
    | Departed
    | Note
    | SendUserMessage
    | Reconnect
    | Advertise
    | Rekey
    | LeaveSwim
)
