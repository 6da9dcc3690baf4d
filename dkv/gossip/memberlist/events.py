"""The events that ``Swim`` passes up to the Serf layer, and the TCP requests that it asks the I/O layer to make.

HashiCorp's memberlist reports a failed member and a member that has left with the same event. This module has separate
events, ``MemberFailed`` and ``MemberLeft``. The Serf layer may treat the two alike, because it learns of graceful
leaves from its own messages.
"""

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
    """A member has become alive, after being unknown, failed or left.

    The first ``MemberJoined`` event that a node emits is about the node itself.
    """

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
    """This member has refuted a wrong report about itself, such as that it is dead.

    ``incarnation`` is the new, higher incarnation number that it announced to override the report.
    """

    incarnation: int


class NameConflict(msgspec.Struct, frozen=True):
    """Two members at different addresses use the same name. The member table keeps the ``existing`` member.

    The disputed name may be this member's own.
    """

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
