"""A ``Look`` is what ``Monitor`` found in one round of asking a cluster; ``Timeline`` makes a dashboard of it.

Pure. Its answers are a moment old at most: only each node's status is asked for every time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

from dkv_harness.cluster.links import Broken
from dkv_harness.cluster.status import Digest, NodeStatus
from dkv_harness.cluster.survey import (
    Member,
    Survey,
    headline,
    leader_changes,
    member_changes,
    new_decisions,
    trouble_changes,
)
from dkv_harness.live.meters import Meters


@dataclass(frozen=True, slots=True)
class Look:
    """``at_s``: seconds since 1970, by the harness's clock. By node: who has not answered is in none of the mappings.

    ``supervisor``: its process id; another one means another life of the cluster. ``can_cut``: the nodes have fault
    ports. ``ends``: when the node's process ended last, if it did. Without members: no cluster runs.
    """

    at_s: float
    survey: Survey
    supervisor: int = 0
    statuses: Mapping[str, NodeStatus] = field(default_factory=dict)
    meters: Mapping[str, Meters] = field(default_factory=dict)
    digests: Mapping[str, Digest] = field(default_factory=dict)
    broken: Broken = field(default_factory=Broken)
    ends: Mapping[str, float] = field(default_factory=dict)
    can_cut: bool = False
    adapted: bool = False
    """The nodes are another system's, and tell only their roles, terms and indexes."""


# What changed between two looks: sentences for the feed, marks for the lanes.
#
# Pure. Times are those of the looks, by the harness's clock.


class Happening(msgspec.Struct, frozen=True):
    """``kind``: what a process became (running, paused, …), or leader, members, shards, links, trouble, watch.

    ``node``: "" for many.
    """

    at_s: float
    text: str
    kind: str
    node: str = ""


def happenings(before: Look | None, after: Look) -> list[Happening]:
    """Oldest first. ``before``: None if nobody had looked yet."""
    at_s, now = after.at_s, after.survey
    if not now.members:
        return [Happening(at_s, "the cluster was stopped", "watch")] if before and before.survey.members else []
    if before is None or not before.survey.members:
        return [Happening(at_s, f"{'a cluster was started' if before else 'first look'}: {headline(now)}", "watch")]
    was = {member.name: member for member in before.survey.members}
    told = [h for member in now.members for h in _of_member(was.get(member.name), member, at_s)]
    gone = [name for name in before.survey.names if name not in now.names]
    told += [Happening(at_s, f"{name} is no longer part of this cluster", "members", name) for name in gone]
    told += _of_voters(before, after)
    told += [Happening(at_s, text, "leader") for text in leader_changes(before.survey, now)]
    told += [Happening(at_s, text, "shards") for text in new_decisions(before.survey, now)]
    told += [Happening(at_s, text, "trouble") for text in trouble_changes(before.survey, now)]
    if before.broken != after.broken:
        now_so, was_so = after.broken.sentences(), before.broken.sentences()
        news = [text for text in now_so if text not in was_so] or now_so or ["every link is whole again"]
        told += [Happening(at_s, text, "links") for text in news]
    return told


def _of_member(was: Member | None, now: Member, at_s: float) -> list[Happening]:
    return [Happening(at_s, text, now.state.value if was else "members", now.name) for text in member_changes(was, now)]


def _of_voters(before: Look, after: Look) -> list[Happening]:
    """Only from leader to leader: without one, voters are a guess."""
    if before.survey.leader is None or after.survey.leader is None:
        return []
    old, new = before.survey.voters, after.survey.voters
    changed = [(name, "votes now") for name in new if name not in old]
    changed += [(name, "is no voter any more") for name in old if name not in new]
    return [Happening(after.at_s, f"{name} {what}", "members", name) for name, what in changed]


# Who led when: leaderships in the order of their terms, and the gaps between them.
#
# Pure. A leadership lasts until its process ended, or until its followers heard of it last, which they tell: a gap
# begins to within a heartbeat. It ends with the first look that finds another leader.


KEPT_S = 120.0
"""What the lanes show."""


class Reign(msgspec.Struct, frozen=True):
    """``until_s``: when it was last seen or heard. ``missed``: a look since then found no leader."""

    leader: str
    term: int
    since_s: float
    until_s: float
    missed: bool = False


class Gap(msgspec.Struct, frozen=True):
    """Time without a leader. ``open``: there is none yet. Not ``seen``: no look fell into it, so it was shorter."""

    since_s: float
    until_s: float
    seen: bool = True
    open: bool = False


def reigned(reigns: tuple[Reign, ...], look: Look) -> tuple[Reign, ...]:
    """With what one more look found; what ended before the lanes begin is forgotten."""
    before, last = reigns[:-1], reigns[-1] if reigns else None
    latest: tuple[Reign, ...]
    leader = look.survey.leader
    if leader is None:
        if last is None:
            return ()
        latest = (msgspec.structs.replace(last, until_s=_last_sign_s(last, look), missed=True),)
    elif last is not None and (last.leader, last.term) == (leader.name, look.survey.term):
        latest = (msgspec.structs.replace(last, until_s=look.at_s, missed=False),)
    else:
        new = Reign(leader.name, look.survey.term, look.at_s, look.at_s)
        latest = (new,) if last is None else (msgspec.structs.replace(last, until_s=_last_sign_s(last, look)), new)
    return tuple(reign for reign in before if reign.until_s > look.at_s - KEPT_S) + latest


def gaps(reigns: tuple[Reign, ...], now_s: float) -> tuple[Gap, ...]:
    """Between leaderships, and since the last one if nobody leads."""
    found = [Gap(was.until_s, now.since_s, was.missed) for was, now in pairwise(reigns)]
    if reigns and reigns[-1].missed:
        found.append(Gap(reigns[-1].until_s, now_s, open=True))
    return tuple(found)


def _last_sign_s(reign: Reign, look: Look) -> float:
    """When it was seen last, or heard by a node that still follows it, or ended."""
    heard = [
        look.at_s - (status.leader_contact_s or 0.0)
        for status in look.statuses.values()
        if status.leader is not None and (status.leader.id, status.term) == (reign.leader, reign.term)
    ]
    return max(reign.until_s, look.ends.get(reign.leader, 0.0), *heard)
