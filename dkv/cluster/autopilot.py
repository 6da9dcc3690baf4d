"""Decides which members the leader promotes or removes by itself, like Consul's autopilot. It does no I/O.

- A member without a vote is *promoted* (gets a vote) once it has been stable for a while. Either its Raft link must
  have been up, or gossip must have seen it alive, without a break. One of the two is enough, since gossip may be split
  while Raft works.
- A member that has left is *removed* at once, and a member that has failed is removed after a long time.
- If the operator has set an intended cluster size, a failed member is removed only if the cluster is above that size.
  Such a *surplus* member is removed soon.
- A removal that would lose the quorum is only reported, not made.

While a failed voter and its replacement both vote, the cluster can lose no further node. So a surplus voter that has
failed is *demoted* at once: it loses its vote, but stays a member, and is promoted again if it returns. A sharded
cluster demotes no node, because the node's replicas would then be moved for a mere restart.

Invariants: gossip about another cluster's node, or another incarnation of a member, causes no change. A voter that
answers the leader is never demoted or removed because gossip reports it as failed. The leader is never removed.

``autopilot_runner.AutopilotRunner`` carries the decisions out.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

import msgspec

from dkv.cluster.absences import Absences
from dkv.cluster.discovery import Sighting
from dkv.directory import name_in
from dkv.gossip.wire.internal_queries import Status
from dkv.placement.table import Placement
from dkv.raft.contracts import GroupId, NodeId
from dkv.raft.election import is_majority


class Kind(StrEnum):
    """The kind of a decision by the autopilot, such as promoting or removing a member.

    ``TRANSFER`` is a transfer of the leadership, which ``dkv.leadership.low_disk`` decides. ``KEEP`` means that a
    removal or a transfer is due, but is not possible now.
    """

    PROMOTE = "promote"
    DEMOTE = "demote"
    REMOVE = "remove"
    TRANSFER = "transfer"
    KEEP = "keep"


class Decision(NamedTuple):
    """The autopilot's decision about one member. ``reason`` is the text that the log prints after "because"."""

    kind: Kind
    member: NodeId
    reason: str


class Picture(msgspec.Struct, frozen=True, kw_only=True):
    """The autopilot's input: the status of the cluster as the leader ``me`` sees it.

    - ``members``: the nodes in the replicated member list.
    - ``linked``: the members to which the leader's link is up.
    - ``live``: the nodes that are presumed alive. These are the leader, the peers that have answered it recently, and
      the peers in ``awaited``.
    - ``awaited``: the peers that have not had time to answer a newly elected leader. Before it removes a member, the
      leader waits for their answers.
    - ``sightings``: the nodes that gossip knows, of any cluster.
    - ``groups``: the other Raft groups of a sharded cluster.
    """

    me: NodeId
    cluster: str
    members: Collection[NodeId]
    voters: Sequence[NodeId]
    linked: Collection[NodeId]
    live: Collection[NodeId]
    sightings: Sequence[Sighting]
    groups: Mapping[GroupId, Placement] = msgspec.field(default_factory=dict)
    awaited: Collection[NodeId] = ()

    @property
    def answering(self) -> set[NodeId]:
        """The nodes that are known to be alive: the leader, and the peers that have answered it recently.

        ``live`` is wider. It also has the peers that have not had time to answer a newly elected leader.
        """
        return {*self.live} - {*self.awaited}


class IntendedSize(NamedTuple):
    """The operator's setting for the size of the cluster.

    It has the intended number of voters, and the time after which a failed voter is removed while there are more voters
    than that.
    """

    voters: int
    remove_surplus_after_s: float


class Evaluation(NamedTuple):
    """The result of one evaluation by the autopilot.

    ``change`` is the change to carry out now, if any. ``news`` holds the decisions that have not been reported before.
    """

    change: Decision | None
    news: tuple[Decision, ...]


class Autopilot:
    """Chooses the next promotion or removal of a member. A node creates a new instance each time it becomes the leader.

    The instance remembers how long each link has been up, which changes have failed, and which decisions it has
    reported. Only ``absences``, the record of how long members have been missing, may be carried over from earlier
    leaders.
    """

    def __init__(
        self,
        stabilization_s: float,
        remove_failed_after_s: float,
        size: IntendedSize | None = None,
        absences: Absences | None = None,
    ) -> None:
        self._size = size
        self._stabilization_s = stabilization_s
        self._remove_failed_after_s = remove_failed_after_s
        self._absences = absences or Absences()
        self._linked_since: dict[NodeId, float] = {}
        self._attempts: dict[NodeId, int] = {}
        self._reported: dict[NodeId, Kind] = {}

    def evaluate(self, picture: Picture, now: float, promoting: Collection[NodeId] = ()) -> Evaluation:
        """Decide which change of members to make now, if any.

        The caller carries out the result's ``change``, and calls ``failed`` if that fails. ``promoting`` has the
        members whose promotion is still running.
        """
        seen = {each.member.identity: each for each in picture.sightings if each.cluster == picture.cluster}
        self._update_missing(picture, seen, now)
        self._linked_since = {node: self._linked_since.get(node, now) for node in picture.linked}
        due = {decision.member: decision for decision in self._due(picture, seen, now)}
        for past in (self._attempts, self._reported):
            for member in past.keys() - due.keys():
                del past[member]
        changes = [decision for decision in due.values() if decision.kind is not Kind.KEEP]
        changes = [each for each in changes if each.kind is not Kind.PROMOTE or each.member not in promoting]
        # Prefer the change that has failed least often. Among equals, min takes the first, which is the most urgent.
        change = min(changes, key=lambda decision: self._attempts.get(decision.member, 0), default=None)
        made = [decision for decision in due.values() if decision is change or decision.kind is Kind.KEEP]
        news = tuple(decision for decision in made if self._reported.get(decision.member) is not decision.kind)
        self._reported.update((decision.member, decision.kind) for decision in made)
        return Evaluation(change, news)

    def failed(self, change: Decision) -> None:
        """Note that ``change`` has failed. It will be tried again after the other changes."""
        self._attempts[change.member] = self._attempts.get(change.member, 0) + 1

    def _update_missing(self, picture: Picture, seen: dict[NodeId, Sighting], now: float) -> None:
        """Update the time since which each member has shown no sign of life, either in gossip or in Raft.

        A member also counts as missing if gossip does not know it at all, since gossip forgets dead nodes after a day.
        """
        present = {node for node, each in seen.items() if each.status in (Status.ALIVE, Status.LEAVING)}
        missing = {*picture.members} - present - {*picture.linked} - picture.answering - {picture.me}
        self._absences.observe(missing, picture.awaited, now)

    def _due(self, picture: Picture, seen: dict[NodeId, Sighting], now: float) -> Iterator[Decision]:
        """Yield the decisions that are due, the most urgent first, and at most one for each member."""
        left = [node for node, each in seen.items() if each.status is Status.LEFT]
        for node in sorted({*left} & {*picture.members} - {picture.me}):
            yield _removal(node, "it left", picture)
        for node in sorted({*picture.members} - {*picture.voters} - {*left}):
            if why := self._reason_to_promote(node, seen.get(node), now):
                yield Decision(Kind.PROMOTE, node, why)
        for node, missing_s in self._absences.durations_s(now).items():
            if node in left or node in picture.awaited:
                continue
            if (decision := self._about_missing(node, missing_s, picture)) is not None:
                yield decision

    def _reason_to_promote(self, node: NodeId, sighting: Sighting | None, now: float) -> str | None:
        stable_s = self._stabilization_s
        is_leaving = sighting is not None and sighting.status is Status.LEAVING
        if is_leaving or node not in self._linked_since:
            return None
        if sighting is not None and sighting.is_alive and now - sighting.since >= stable_s:
            return f"gossip has had it alive for {stable_s:g} s without a break, and it can be reached"
        if now - self._linked_since[node] >= stable_s:
            return f"its Raft link has been up for {stable_s:g} s without a break"
        return None

    def _about_missing(self, node: NodeId, missing_s: float, picture: Picture) -> Decision | None:
        if self._size is not None and not picture.groups:
            return self._about_missing_in_one_group(node, missing_s, self._size, picture)
        size = self._size if node in picture.voters else None
        limit_s = self._remove_failed_after_s
        if size is not None and len(picture.voters) > size.voters:
            limit_s = min(limit_s, size.remove_surplus_after_s)
        if missing_s < limit_s:
            return None
        why = f"it has shown no sign of life for {limit_s:g} s"
        if size is None:
            return _removal(node, why, picture)
        if len(picture.voters) <= size.voters:
            return _not_replaced(node, why, size)
        for group, placement in picture.groups.items():
            if not _has_live_majority(placement, picture.live):
                return Decision(Kind.KEEP, node, f"{why}, but group {group} has no live majority")
        return _removal(node, f"{why}, and there are more than {size.voters} voters", picture)

    def _about_missing_in_one_group(
        self, node: NodeId, missing_s: float, size: IntendedSize, picture: Picture
    ) -> Decision | None:
        if node in picture.voters and len(picture.voters) > size.voters:
            why = f"it shows no sign of life, and there are more than {size.voters} voters"
            return _removal(node, why, picture, Kind.DEMOTE)
        is_replaced = node not in picture.voters and len(picture.answering & {*picture.voters}) >= size.voters
        limit_s = self._remove_failed_after_s
        if is_replaced:
            limit_s = min(limit_s, size.remove_surplus_after_s)
        if missing_s < limit_s:
            return None
        why = f"it has shown no sign of life for {limit_s:g} s"
        if not is_replaced:
            return _not_replaced(node, why, size)
        return Decision(Kind.REMOVE, node, f"{why}, and {size.voters} voters answer without it")


def _not_replaced(node: NodeId, why: str, size: IntendedSize) -> Decision:
    return Decision(Kind.KEEP, node, f"{why}, but no node has replaced it, and --cluster-size is {size.voters}")


def _has_live_majority(placement: Placement, live: Collection[NodeId]) -> bool:
    """Whether a majority of a Raft group's voters is in ``live``.

    Replicas that are still being added are not counted, since they may not vote yet.
    """
    return is_majority(live, [node for node in placement.hosts if node not in placement.adding])


def _removal(node: NodeId, why: str, picture: Picture, kind: Kind = Kind.REMOVE) -> Decision:
    refusal = refusal_to_remove(node, picture.voters, picture.live) if node in picture.voters else None
    return Decision(kind, node, why) if refusal is None else Decision(Kind.KEEP, node, f"{why}, but: {refusal}")


def refusal_to_remove(leaver: NodeId, voters: Sequence[NodeId], live: Collection[NodeId]) -> str | None:
    """Return the reason why the voter ``leaver`` must not be removed, or None if removing it is safe.

    It is safe if a majority of the other voters is in ``live``, which holds the leader and the nodes that answer it.
    """
    staying = [voter for voter in voters if voter != leaver]
    if not staying:
        return (
            f"{name_in(leaver)} is the last voter: without it no node would hold the data. Nothing was changed; "
            "add another node first, or just stop this one."
        )
    needed = len(staying) // 2 + 1
    alive = sorted(name_in(voter) for voter in staying if voter in live)
    if len(alive) >= needed:
        return None
    return (
        f"Without {name_in(leaver)} there would be {len(staying)} voters, of which {needed} must be alive, but only "
        f"{len(alive)} are ({', '.join(alive) or 'none'}). Nothing was changed; bring the others back first."
    )
