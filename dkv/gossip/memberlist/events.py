"""The events that ``Swim`` passes up to Serf, and the TCP requests that it asks the I/O layer (the *shell*) to make.

memberlist has a single event for a member that is gone. Here there are two, ``MemberFailed`` and ``MemberLeft``. Serf
has its own announcements of a leave, so it may treat both alike.
"""

from __future__ import annotations

import msgspec

from dkv.gossip.wire.messages import Ping
from dkv.gossip.wire.particulars import Address, Versions
from dkv.gossip.wire.push_pull import PushPull


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """A member as it describes itself. ``meta`` holds its encoded tags. ``versions`` is None if it sent none."""

    name: str
    address: Address
    meta: bytes
    incarnation: int
    versions: Versions | None


class MemberJoined(msgspec.Struct, frozen=True):
    """A member is now alive that was unknown, had failed or had left. A member's first such event is about itself."""

    member: Member


class MemberUpdated(msgspec.Struct, frozen=True):
    """An alive member's metadata or address has changed."""

    member: Member


class MemberFailed(msgspec.Struct, frozen=True):
    """A member is declared dead: it was suspected of having failed, and did not announce in time that it is alive."""

    member: Member


class MemberLeft(msgspec.Struct, frozen=True):
    """A member announced that it leaves."""

    member: Member


class Refuted(msgspec.Struct, frozen=True):
    """This member refuted a claim about itself (such as that it is dead), by announcing this new ``incarnation``."""

    incarnation: int


class NameConflict(msgspec.Struct, frozen=True):
    """Two addresses use the same member name, which may be this member's. The table keeps the ``existing`` one."""

    existing: Member
    other: Member


class UserMessage(msgspec.Struct, frozen=True):
    """A message for the Serf layer. ``payload`` begins with the type byte."""

    payload: bytes


class StateReceived(msgspec.Struct, frozen=True):
    """The peer's Serf state, from a push/pull (exchange of states). ``join`` is set if either side was joining."""

    user_state: bytes
    join: bool


class AckReceived(msgspec.Struct, frozen=True):
    """A member answered a direct ping after ``rtt_s``. ``payload`` holds its network coordinate."""

    member: Member
    rtt_s: float
    payload: bytes


class JoinFinished(msgspec.Struct, frozen=True):
    """The result of ``Swim.join``. ``refusal`` gives the reason for a failure in words, and is empty on success."""

    address: Address
    refusal: str = ""


Event = (
    MemberJoined
    | MemberUpdated
    | MemberFailed
    | MemberLeft
    | Refuted
    | NameConflict
    | UserMessage
    | StateReceived
    | AckReceived
    | JoinFinished
)


class StreamRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks the I/O layer to connect to ``address`` over TCP, send ``request``, and report the answer.

    ``stream`` is the id with which the answer must be reported. At ``deadline``, a time on the gossip state machine's
    clock, the request counts as failed even if it is still in progress.
    """

    stream: int
    address: Address
    request: Ping | PushPull
    deadline: float
