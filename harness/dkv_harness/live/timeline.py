"""``Timeline`` turns each poll into a ``Dashboard``, including the parts that depend on earlier polls. No I/O.

These parts are the throughput, the history of leaders, the list of events, and the disagreements among the nodes. Nodes
briefly disagree about the leader and the voters at every change, so a disagreement is shown only if it lasts. If two
nodes have different data at the same log index, that is shown at once, and stays shown.
"""

from collections.abc import Mapping

import msgspec

from dkv_harness.cluster.views.placement import placement
from dkv_harness.live.dashboard import Dashboard, answer, cards, service_rows, state, wires
from dkv_harness.live.meters import Meters, Pace, Traffic, store_size, traffic
from dkv_harness.live.obstacles import obstacles
from dkv_harness.live.polls import (
    KEPT_S,
    FeedEntry,
    Gap,
    Leadership,
    Period,
    Poll,
    events_between,
    gaps,
    hang_between,
    observed_gaps,
    observed_parts,
    overlaps,
    updated_leaderships,
)
from dkv_harness.live.throughput import Step, Throughput
from dkv_harness.runtime.terminal import duration
from dkv_harness.survey.status import Digest

LASTING_S = 1.5
"""How long a disagreement must last to be shown. This is longer than an election."""
INDEXES_KEPT = 200
"""The number of log indexes for which the nodes' digests (hashes of their data) are remembered.

Busy nodes are rarely at the same index in one poll, so digests from earlier polls are compared too.
"""

Digests = Mapping[int, Mapping[str, str]]
"""For each log index, the digest that each node reported at that index."""


def disagreements(poll: Poll) -> list[str]:
    """Return a message for each case in which nodes report a different leader or different voters than the
    leader does.
    """
    leader = poll.survey.leader
    if leader is None or leader.status is None:
        return []
    views: dict[str, list[str]] = {}
    for name, status in poll.survey.statuses.items():
        if name == leader.name or (poll.survey.is_adapted and status.role == "follower"):
            continue
        if status.role == "leader":
            views.setdefault(f"leads as well (term {status.term})", []).append(name)
        elif status.leader is None:
            views.setdefault(f"knows of no leader (term {status.term})", []).append(name)
        elif status.leader.id != leader.name:
            views.setdefault(f"considers {status.leader.id} the leader (term {status.term})", []).append(name)
        if (voters := status.voters) != leader.status.voters:
            views.setdefault(f"counts other voters ({', '.join(voters)})", []).append(name)
    by = f"{leader.name} leads term {leader.status.term}"
    return [f"{by}, but {name} {view}" for view, names in views.items() for name in [" and ".join(names)]]


def lasting(since_s: Mapping[str, float], sentences: list[str], now_s: float) -> dict[str, float]:
    """Return a map from each message in ``sentences`` to the time since which it has appeared without interruption.

    ``since_s`` is the result of the previous call. A message that is not in it gets the time ``now_s``.
    """
    return {sentence: since_s.get(sentence, now_s) for sentence in sentences}


def remembered(known: Digests, heard: Mapping[str, Digest]) -> dict[int, dict[str, str]]:
    """Return a copy of ``known`` with the newly reported data hashes (digests) in ``heard`` added.

    ``known`` maps each log index to the digest that each node reported at that index. Only the INDEXES_KEPT highest
    indexes are kept, plus any index at which the nodes' digests differ.
    """
    found = {index: dict(digests) for index, digests in known.items()}
    for name, digest in heard.items():
        found.setdefault(digest.index, {})[name] = digest.digest
    latest = sorted(found)[-INDEXES_KEPT:]
    return {index: digests for index, digests in found.items() if index in latest or _differ(digests)}


def damage(known: Digests, where: str = "") -> list[str]:
    """Check whether two nodes have reported different data hashes for the same log index.

    If so, return a list with one message about the first such index. Otherwise return an empty list.
    """
    for index, digests in sorted(known.items()):
        if _differ(digests):
            sides = sorted(",".join(sorted(n for n in digests if digests[n] == one)) for one in {*digests.values()})
            found = f"DIFFERENT DATA at index {index}{where}: {' / '.join(sides)}"
            return [f"{found}; keep the run directory, it is evidence"]
    return []


def _differ(digests: Mapping[str, str]) -> bool:
    return len({*digests.values()}) > 1


EVENTS_KEPT = 200
HANGS_KEPT = 50
"""More than fit on the timeline. Older ones are kept too, since a long gap can reach back to them."""


class Timeline:
    """Builds a ``Dashboard`` from each poll of the cluster and the earlier polls. Call ``see`` with each poll, in
    order.
    """

    def __init__(self) -> None:
        self._last: Poll | None = None
        self._since_s = 0.0
        self._leader_terms: tuple[Leadership, ...] = ()
        self._leaders_since_s = 0.0
        """When the leader of any group last changed."""
        self._hangs: list[Period] = []
        """The times in which the monitor hung, oldest first. The timeline leaves them blank."""
        self._events: tuple[FeedEntry, ...] = ()
        self._meters: Mapping[str, Meters] = {}
        self._earlier_meters: dict[str, Meters] = {}
        self._traffic = Traffic()
        self._throughput = Throughput()
        self._disagreeing_since_s: dict[str, float] = {}
        self._digests: dict[int, Digests] = {}

    def see(self, poll: Poll) -> Dashboard:
        """Take in the next poll, and return the dashboard to show."""
        self._since_s = self._since_s or poll.at_s
        if self._last is not None and poll.supervisor != self._last.supervisor:
            self._digests = {}  # The cluster was started anew, perhaps with other data.
        if self._last is None or poll.survey.group_leaders != self._last.survey.group_leaders:
            self._leaders_since_s = poll.at_s
        self._note_hang(poll)
        self._leader_terms = updated_leaderships(self._leader_terms, poll)
        self._events = (*self._events, *events_between(self._last, poll))[-EVENTS_KEPT:]
        self._disagreeing_since_s = lasting(self._disagreeing_since_s, disagreements(poll), poll.at_s)
        self._remember(poll)
        self._measure(poll)
        self._throughput.see(poll)
        self._last = poll
        return Dashboard(
            at_s=poll.at_s,
            since_s=self._since_s,
            health=state(poll),
            headline=answer(poll, self._writes(poll)),
            cards=cards(poll),
            wires=wires(poll),
            broken=tuple(poll.broken.sentences()),
            fault_names=tuple(dict.fromkeys(fault.name for fault in poll.broken.active())),
            services=service_rows(poll),
            can_cut=poll.can_cut,
            traffic=self._traffic,
            clients=poll.clients,
            store=store_size(poll.meters.values()),
            watched=tuple(observed_parts(Period(max(self._since_s, poll.at_s - KEPT_S), poll.at_s), self._hangs)),
            reigns=self._leaderships(poll.at_s),
            gaps=self._gaps(poll.at_s),
            happenings=self._events,
            disagreements=(*self._damage(), *self._lasting(poll.at_s)),
            placement=placement(poll.survey),
            adapted=poll.survey.is_adapted,
            steps=tuple(map(self._unless_hung, self._throughput.steps)),
            obstacles=obstacles(poll.survey),
        )

    def _note_hang(self, poll: Poll) -> None:
        if hang := hang_between(self._last, poll):
            self._hangs = [*self._hangs, hang][-HANGS_KEPT:]
            text = f"no polls for {duration(hang.until_s - hang.since_s)}: changes in that time are listed as of now"
            self._events += (FeedEntry(poll.at_s, text, "watch"),)

    def _leaderships(self, now_s: float) -> tuple[Leadership, ...]:
        parts = (part for whole in self._leader_terms for part in observed_parts(whole, self._hangs))
        return tuple(part for part in parts if part.until_s > now_s - KEPT_S)

    def _gaps(self, now_s: float) -> tuple[Gap, ...]:
        parts = (part for whole in gaps(self._leader_terms, now_s) for part in observed_gaps(whole, self._hangs))
        return tuple(part for part in parts if part.until_s > now_s - KEPT_S)

    def _unless_hung(self, step: Step) -> Step:
        """Make a step's load unknown if the monitor hung in it. The mean of so long a time could hide an outage."""
        has_hung = any(overlaps(step.since_s, step.until_s, hang) for hang in self._hangs)
        return msgspec.structs.replace(step, load=None) if has_hung else step

    def _writes(self, poll: Poll) -> Pace | None:
        """Return the throughput and latency of commits, or None if they are not known yet.

        A throughput of zero is reported only if every leader's counters have been measured since its election. Until
        then, the result is None instead.
        """
        is_measured = all(
            leader in self._earlier_meters and self._meters[leader].at_s > self._leaders_since_s
            for leader in filter(None, poll.survey.group_leaders.values())
        )
        return self._traffic.writes if is_measured or self._traffic.writes.per_s else None

    def _remember(self, poll: Poll) -> None:
        heard: dict[int, dict[str, Digest]] = {}
        for member in poll.survey.members:
            if member.digest is not None:
                for digest in member.digest.groups or (member.digest,):
                    heard.setdefault(digest.id, {})[member.name] = digest
        for group, digests in heard.items():
            self._digests[group] = remembered(self._digests.get(group, {}), digests)

    def _damage(self) -> list[str]:
        return [
            sentence
            for group, known in sorted(self._digests.items())
            for sentence in damage(known, f" of group {group}" if len(self._digests) > 1 else "")
        ]

    def _measure(self, poll: Poll) -> None:
        """Update the request throughput from each node's last two readings of its counters.

        The readings are kept per node, because nodes are read at different times, and not at every poll.
        """
        if poll.meters == self._meters:
            return
        for name, meters in self._meters.items():
            if name not in poll.meters:
                self._earlier_meters.pop(name, None)
            elif poll.meters[name].at_s != meters.at_s:
                self._earlier_meters[name] = meters
        self._meters = poll.meters
        self._traffic = traffic(self._earlier_meters, self._meters)

    def _lasting(self, now_s: float) -> list[str]:
        return [sentence for sentence, since_s in self._disagreeing_since_s.items() if now_s - since_s >= LASTING_S]
