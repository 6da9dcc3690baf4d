"""Publishes a node's changes to its watchers, and finds the position at which a watch begins or resumes.

Invariants: nothing is published that a turn has not made durable. Offsets are valid on every node of the cluster, and a
token holds them with the cluster's fingerprint, so a watcher may resume at any node. A node that may be missing changes
takes no new watch, and ends the open ones.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from dkv.errors import BadRequest, Busy, Compacted, DkvError, NoLeader, Outcome, Timeout
from dkv.kv.history import History, Place
from dkv.kv.state_machine import KeyValue
from dkv.raft.contracts import GroupId, Ticket
from dkv.raft.host import Host
from dkv.slots import HOME
from dkv.store.cursors import NO_CUT, Cursor, Position, decode_cursor, encode_cursor, fingerprint
from dkv.store.group import GroupStore
from dkv.watch.contact import CUT_OFF_S, Contact, Probe
from dkv.watch.merge import Merge, Offsets

if TYPE_CHECKING:
    from dkv.raft.replica import Replica


class Groups(Protocol):
    """The feed's extension for a sharded cluster, implemented by ``dkv.watch.sharded_feed.ShardedFeed``."""

    def begin(self, places: Mapping[GroupId, Place], prefix: str, ticket: Ticket, deadline: float) -> None:
        """Like ``Feed.begin``, with the token decoded. Without ``places`` the watch begins now."""
        ...

    def follow(self) -> None:
        """Called after each turn (one round of the Raft host)."""
        ...

    def publish(self) -> None:
        """Publish new changes, because a group's history has grown."""
        ...

    def beat(self) -> GroupId | None:
        """Count a beat, and return a group whose leader has not been heard of for too long, if there is one."""
        ...


class ReplicaTrack:
    """Presents a replica as a ``dkv.watch.merge.Track``. It looks the machine up each time, as snapshots replace it."""

    def __init__(self, replica: Replica[KeyValue]) -> None:
        self._replica = replica

    @property
    def history(self) -> History:
        return self._replica.machine.history

    @property
    def revision(self) -> int:
        shard = self._replica.machine.shard
        return self._replica.applied_index + (0 if shard is None else shard.migration.ownership.revision_offset)

    @property
    def cleared(self) -> int:
        shard = self._replica.machine.shard
        return 0 if shard is None else shard.migration.ownership.cleared


def not_there_yet() -> Timeout:
    return Timeout(
        "This node has not come to where the token stands: it is behind, or nobody is there. Nothing is lost; ask "
        "another node, or again in a moment.",
        outcome=Outcome.NOT_APPLIED,
    )


def _cut_off(whose: str) -> NoLeader:
    return NoLeader(
        f"This node has had no word from {whose} for {CUT_OFF_S:g} s, so it may be missing changes. Nothing is lost; "
        "come back with the last id, best at another node."
    )


class Beginning:
    """A request for a watch that waits for a read index, or for an index of the home group to be applied.

    It is the ticket of that wait. Its own ``ticket`` gets the cursor from which the watch begins.
    """

    __slots__ = ("deadline", "feed", "places", "prefix", "probe", "ticket")

    def __init__(self, feed: Feed, places: dict[GroupId, Place], prefix: str, ticket: Ticket, deadline: float) -> None:
        self.feed, self.places, self.prefix, self.ticket, self.deadline = feed, places, prefix, ticket, deadline
        self.probe: Probe | None = None
        """Set if the watch waits for a read, which is a proof of contact too."""

    def complete(self, value: int | None) -> None:
        """Admit the watch. ``value`` is the read index, which a watch without a token begins from."""
        if self.probe is not None:
            self.probe.complete(value)
        try:
            self.feed.admit(self, value or 0)
        except DkvError as error:
            self.ticket.fail(error)

    def fail(self, error: DkvError) -> None:
        self.ticket.fail(not_there_yet() if self.places and isinstance(error, Timeout) else error)


class Feed:
    """A node's source of changes for watches: publishes them, and converts between tokens and cursors.

    Watchers read from ``merge``. ``audience()`` returns how many watchers there are.
    """

    def __init__(self, host: Host, replica: Replica[KeyValue], store: GroupStore, cluster: str) -> None:
        """``replica`` and ``store`` are those of the home group. ``cluster`` is the cluster's id."""
        self._host, self._replica, self._store, self._cluster = host, replica, store, cluster
        self._fingerprint = fingerprint(cluster)
        self._applied = replica.applied_index
        self.home = ReplicaTrack(replica)
        self.merge = Merge([self.home])
        self.audience: Callable[[], int] = int
        self.has_admitted = False
        self._followers: list[Callable[[], None]] = []
        self._groups: Groups | None = None
        self._deferred: list[Beginning] = []
        self._contact = Contact()
        host.after_turn.append(self._follow)

    def shard(self, groups: Groups) -> None:
        """Switch to all groups, because the cluster is sharded now. Open watches go on."""
        self._groups = groups
        while self._deferred:
            self._deferred.pop().complete(None)

    def follow(self, follower: Callable[[], None], audience: Callable[[], int]) -> None:
        """Register ``follower``, to be called whenever more was published, and the counter of watchers."""
        self._followers.append(follower)
        self.audience = audience

    def _follow(self) -> None:
        if is_watched := self._followers and self.audience():
            self._replica.attend()
        if self._groups is not None:
            self._groups.follow()
        if is_watched or self._groups is not None:
            self.catch_up()

    def catch_up(self) -> None:
        """Publish what the home group has applied. Without watchers, the turns of an unsharded node skip this."""
        if self._applied != self._replica.applied_index:
            self._applied = self._replica.applied_index
            (self._groups or self).publish()

    def publish(self) -> None:
        if self.merge.publish():
            for follow in self._followers:
                follow()

    def beat(self, now: float) -> NoLeader | None:
        """Check the contact; call every ``BEAT_S`` while there are watchers. An error means: end all watches."""
        if (probe := self._contact.beat()) is not None:
            with suppress(Busy):
                self._store.begin_index(probe, deadline=now + CUT_OFF_S)
        if self._contact.is_cut_off:
            return _cut_off("a leader")
        group = None if self._groups is None else self._groups.beat()
        return None if group is None else _cut_off(f"a leader of group {group}")

    def token(self, cursor: Offsets) -> str:
        """Encode ``cursor`` as the token with which a client resumes."""
        positions = [Position(group, index, count) for group, (index, count) in enumerate(cursor, HOME)]
        return encode_cursor(Cursor(self._fingerprint, tuple(positions)))

    def places(self, token: str) -> dict[GroupId, Place]:
        """Decode a token into a place for each group. Raises ``BadRequest`` unless it is this cluster's."""
        places = {each.group: Place(each.index, each.place) for each in decode_cursor(token, self._cluster).positions}
        if not places.keys() - {NO_CUT}:
            raise _no_place()
        return places

    def keeps(self, token: str) -> bool:
        """Whether this node's history of the home group goes back to the token. Raises ``BadRequest``."""
        place = self.places(token).get(HOME)
        return place is None or self.home.history.reaches(place)

    def begin(self, token: str, prefix: str, ticket: Ticket, *, deadline: float) -> None:
        """Complete ``ticket`` with the cursor from which a watch begins. An empty ``token`` means "from now on".

        The ticket fails with ``Compacted`` if the changes after the token are no longer kept. Raises ``BadRequest``.
        """
        places = self.places(token) if token else {}
        beginning = Beginning(self, places, prefix, ticket, deadline)
        # Other nodes may know already that the cluster is sharded.
        needs_index = self._groups is None and places.keys() != {HOME}
        needs_proof = self._replica.leader is None or self._contact.is_overdue
        if needs_index or (needs_proof and (not token or self.keeps(token))):
            beginning.probe = self._contact.probe()
            self._store.begin_index(beginning, deadline=deadline)
        else:
            self.admit(beginning, 0)

    def admit(self, beginning: Beginning, index: int) -> None:
        """Go on with a watch once contact is proven. ``index`` is the read index, for a watch without a token."""
        places = beginning.places
        if self._groups is not None:
            self._groups.begin(places, beginning.prefix, beginning.ticket, beginning.deadline)
        elif self._replica.machine.shard is not None:  # ``shard`` is called at the end of this turn.
            self._deferred.append(beginning)
        elif places.keys() - {HOME}:
            raise _no_place()
        elif places and places[HOME].index > self._replica.applied_index:
            self._host.begin_wait_applied(HOME, places[HOME].index, beginning.deadline, beginning)
        else:
            self.has_admitted = True
            beginning.ticket.complete(self.checked((places.get(HOME) or self._now(index),)))

    def _now(self, index: int) -> Place:
        """Return the place for a watch from now on, given the read index. Writes acknowledged before lie before it.

        A leader has acknowledged all that it applied, and nothing else. A follower may have applied a write that its
        leader has not acknowledged yet, and a client that gets that acknowledgement later must also get the change.
        """
        index = self._replica.applied_index if self._replica.is_leader else index
        return Place(max(index, self.home.history.oldest))

    def checked(self, cursor: Offsets) -> Offsets:
        """Return ``cursor`` if all changes after it are kept here. Otherwise raise ``Compacted``."""
        if self.merge.reaches(cursor):
            return cursor
        error = Compacted(
            "The changes after this token are no longer kept, so changes were missed. Read the keys again, and watch "
            "from the token of that read; oldest is the first token that is still good."
        )
        error.details["oldest"] = self.token(self.merge.first_kept(cursor))
        raise error


def _no_place() -> BadRequest:
    return BadRequest("The token is not a position in this cluster's changes; begin again without one.")
