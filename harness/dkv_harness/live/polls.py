"""Defines the result of one poll of a cluster (``Poll``), and derives events and leader changes from successive polls.

This module does no I/O. All times are the times of polls, measured by the testbed's clock.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

from dkv.protocol.top import TopSample
from dkv_harness.cluster.access.links import Broken
from dkv_harness.live.meters import Meters
from dkv_harness.survey.survey import Member, Survey
from dkv_harness.survey.wording import headline, leader_changes, member_changes, new_decisions, trouble_changes


@dataclass(frozen=True, slots=True)
class Poll:
    """What ``Monitor`` found in one poll, at ``at_s`` seconds since 1970.

    Each node's status is fetched at every poll, and the other answers may be a second or two old. The mappings are by
    node, and lack the nodes that have not answered. If the survey has no members, no cluster runs.

    - ``supervisor``: the supervisor's process id. A different one means that the cluster was started anew.
    - ``ends``: when each node's process last ended, if it did.
    - ``can_cut``: whether the nodes have fault ports, through which links can be cut.
    - ``clients``: the latest sample of the clients' requests, if there is one.
    """

    at_s: float
    survey: Survey
    supervisor: int = 0
    meters: Mapping[str, Meters] = field(default_factory=dict)
    broken: Broken = field(default_factory=Broken)
    ends: Mapping[str, float] = field(default_factory=dict)
    can_cut: bool = False
    clients: TopSample | None = None


# ---- what changed between two polls


class FeedEntry(msgspec.Struct, frozen=True):
    """An entry in the dashboard's list of recent events. The event is also marked on the timeline of its node.

    For a change of a process's state, ``kind`` is the new state, such as "running" or "paused". Otherwise it is
    "leader", "members", "shards", "links", "trouble" or "watch". ``node`` is empty if the event is not about one node.
    """

    at_s: float
    text: str
    kind: str
    node: str = ""


def events_between(before: Poll | None, after: Poll) -> list[FeedEntry]:
    """Return the events between two polls, oldest first. ``before`` is None at the first poll."""
    at_s = after.at_s
    now = after.survey
    if not now.members:
        return [FeedEntry(at_s, "the cluster was stopped", "watch")] if before and before.survey.members else []
    if before is None or not before.survey.members:
        return [FeedEntry(at_s, f"{'a cluster was started' if before else 'first poll'}: {headline(now)}", "watch")]
    was = {member.name: member for member in (*before.survey.members, *before.survey.services)}
    entries = [h for member in (*now.members, *now.services) for h in _of_member(was.get(member.name), member, at_s)]
    gone = [name for name in before.survey.names if name not in now.names]
    entries += [FeedEntry(at_s, f"{name} is no longer part of this cluster", "members", name) for name in gone]
    entries += _of_voters(before, after)
    entries += [FeedEntry(at_s, text, "leader") for text in leader_changes(before.survey, now)]
    entries += [FeedEntry(at_s, text, "shards") for text in new_decisions(before.survey, now)]
    entries += [FeedEntry(at_s, text, "trouble") for text in trouble_changes(before.survey, now)]
    if before.broken != after.broken:
        now_so = after.broken.sentences()
        was_so = before.broken.sentences()
        news = [text for text in now_so if text not in was_so] or now_so or [before.broken.ended]
        entries += [FeedEntry(at_s, text, "links") for text in news]
    return entries


def _of_member(was: Member | None, now: Member, at_s: float) -> list[FeedEntry]:
    return [FeedEntry(at_s, text, now.state.value if was else "members", now.name) for text in member_changes(was, now)]


def _of_voters(before: Poll, after: Poll) -> list[FeedEntry]:
    """Return an event for each node that became a voter or stopped being one between two polls.

    The result is empty unless both polls found a leader, because without a leader the list of voters is unreliable.
    """
    if before.survey.leader is None or after.survey.leader is None:
        return []
    old = before.survey.voters
    new = after.survey.voters
    changed = [(name, "votes now") for name in new if name not in old]
    changed += [(name, "is no longer a voter") for name in old if name not in new]
    return [FeedEntry(after.at_s, f"{name} {what}", "members", name) for name, what in changed]


# ---- leaderships, and the gaps between them


KEPT_S = 120.0
"""How far back the timeline reaches."""
ABSENCE_S_MAX = 2.5
"""How long a leader may go unobserved before its leadership counts as ended.

A shorter absence may just be due to delayed polls.
"""
POLL_INTERVAL_S_MAX = 3.0
"""Polls are under a second apart. If two are further apart than this, the monitor hung, as it does after Ctrl-Z."""


class Period(msgspec.Struct, frozen=True):
    """A stretch of the timeline."""

    since_s: float
    until_s: float


class Leadership(msgspec.Struct, frozen=True):
    """The period for which one node was the leader in one term.

    ``until_s`` is the last time at which it is known to have led. That is the latest of three times: when a poll last
    saw it as leader, when a follower last received a message from it, and when its process exited. The end is thus
    accurate to within a heartbeat. ``missed`` is True if a later poll found no leader.
    """

    leader: str
    term: int
    since_s: float
    until_s: float
    missed: bool = False


class Gap(msgspec.Struct, frozen=True):
    """A period in which the cluster had no leader. It ends at the first poll that finds a leader again.

    ``open`` is True if there is still no leader. ``seen`` is False if the leader changed between two polls, so that no
    poll observed the gap. Its real length is then less than ``until_s - since_s``. ``is_partial`` says that it
    borders on a time in which the monitor hung, so that it may have been longer.
    """

    since_s: float
    until_s: float
    seen: bool = True
    open: bool = False
    is_partial: bool = False


def hang_between(before: Poll | None, after: Poll) -> Period | None:
    """Return the time between two successive polls if the monitor hung in it. Nothing is known about that time."""
    if before is None or after.at_s - before.at_s <= POLL_INTERVAL_S_MAX:
        return None
    return Period(before.at_s, after.at_s)


def overlaps(since_s: float, until_s: float, period: Period) -> bool:
    return since_s < period.until_s and until_s > period.since_s


def observed_parts[Timed: (Period, Leadership, Gap)](period: Timed, hangs: Iterable[Period]) -> list[Timed]:
    """Return what remains of a period without the times in which the monitor hung."""
    parts = [period]
    for hang in hangs:
        if parts and overlaps(parts[-1].since_s, parts[-1].until_s, hang):
            whole = parts.pop()
            before = msgspec.structs.replace(whole, until_s=hang.since_s)
            after = msgspec.structs.replace(whole, since_s=hang.until_s)
            parts += [part for part in (before, after) if part.since_s < part.until_s]
    return parts


def observed_gaps(gap: Gap, hangs: Iterable[Period]) -> list[Gap]:
    """Return the parts of a gap that the monitor has observed. Only the last one can be open."""
    parts = observed_parts(gap, hangs)
    if parts == [gap]:
        return parts
    return [
        Gap(part.since_s, part.until_s, open=gap.open and part.until_s == gap.until_s, is_partial=True)
        for part in parts
    ]


def updated_leaderships(leader_terms: tuple[Leadership, ...], poll: Poll) -> tuple[Leadership, ...]:
    """Return the history of leaders (``leader_terms``), updated with the result of a new ``poll``.

    An entry is dropped when its successor began more than KEPT_S ago. Until then it marks the start of a visible gap.
    """
    before = tuple(was for was, successor in pairwise(leader_terms) if successor.since_s > poll.at_s - KEPT_S)
    last = leader_terms[-1] if leader_terms else None
    latest: tuple[Leadership, ...]
    leader = poll.survey.leader
    if last is not None and last.missed and poll.at_s - last.until_s > ABSENCE_S_MAX:
        latest = (last,) if leader is None else (last, Leadership(leader.name, poll.survey.term, poll.at_s, poll.at_s))
    elif leader is None:
        if last is None:
            return ()
        latest = (msgspec.structs.replace(last, until_s=_last_sign_s(last, poll), missed=True),)
    elif last is not None and (last.leader, last.term) == (leader.name, poll.survey.term):
        latest = (msgspec.structs.replace(last, until_s=poll.at_s, missed=False),)
    else:
        new = Leadership(leader.name, poll.survey.term, poll.at_s, poll.at_s)
        latest = (new,) if last is None else (msgspec.structs.replace(last, until_s=_last_sign_s(last, poll)), new)
    return before + latest


def gaps(leader_terms: tuple[Leadership, ...], now_s: float) -> tuple[Gap, ...]:
    """Return the periods without a leader, given the history of leaders in ``leader_terms``.

    If there is no leader now, the last period is still open and extends to ``now_s``.
    """
    found = [Gap(was.until_s, now.since_s, was.missed) for was, now in pairwise(leader_terms)]
    if leader_terms and leader_terms[-1].missed:
        found.append(Gap(leader_terms[-1].until_s, now_s, open=True))
    return tuple(found)


def _last_sign_s(leadership: Leadership, poll: Poll) -> float:
    """Return the last time at which the node of this ``leadership`` is known to have been the leader.

    It is the latest of three times: when a poll saw it as leader, when a follower received a message from it, and when
    its process exited. If a partition has cut the leader off, only followers on the other side count. Those on its own
    side keep receiving its messages even after it has lost its majority.
    """
    beyond = {receiver for sender, receiver in poll.survey.cuts if sender == leadership.leader}
    heard = [
        poll.at_s - (status.leader_contact_s or 0.0)
        for name, status in poll.survey.statuses.items()
        if (name in beyond or not beyond)
        and status.leader is not None
        and (status.leader.id, status.term) == (leadership.leader, leadership.term)
    ]
    return max(leadership.until_s, poll.ends.get(leadership.leader, 0.0), *heard)
