"""``Invariants`` checks Raft's safety properties on the status samples that the ``Observer`` takes of the nodes.

- election safety: at most one leader in a term (Raft §5.2);
- leader completeness: a leader has every entry that was committed in an earlier term (§5.4.3);
- a node's commit index never falls while its process lives;
- the committed prefix never changes: the digest (hash) of the state at one applied index is the same at all nodes and
  across restarts;
- the committed prefix never shrinks: at the end every node has applied all that any node ever reported as committed;
- persistent state survives restarts (Raft figure 2): a node's term never falls, it has one vote in a term, and its log
  never ends before an index that the node itself once reported as committed.

A node that returns under a new identity (its name plus a random incarnation) counts as having a new disk, even if its
process is the same.

Each group of a sharded cluster is checked separately. A node may close its replica of any group but the first and get a
new one, so in those groups its own commit index and log may start again. This module does no I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from dkv.slots import HOME
from dkv_harness.experiment.checks import ONE_NODE, not_applicable
from dkv_harness.history.records import Check, NodeSample, Validity, declare_check

ELECTION = declare_check("election safety", "at most one leader in a term")
COMPLETE = declare_check("leader completeness", "a leader has every entry that was committed in an earlier term")
COMMIT = declare_check("commit index", "a running node's commit index never decreases")
PREFIX = declare_check("committed prefix", "nodes at the same log index have the same data")
PRESERVED = declare_check("commits preserved", "no committed entry is rolled back")
DURABLE = declare_check(
    "durable state", "a node's term never decreases, it votes once per term, and it keeps what it reported as committed"
)
WHY_UNJUDGED = {
    ELECTION: ONE_NODE,
    COMPLETE: "no leader was seen after an earlier term",
    PREFIX: "no two digests were taken at the same log index",
    PRESERVED: "the run ended before the nodes were compared",
}
"""The invariants that a run may have no samples to compare for, each with the reason."""
GONE = "committed entries are gone"
STUCK = "this node has not caught up, although a majority has those entries"
DIGESTS_MAX = 200_000
"""The maximum number of data digests that are kept for comparison.

It is enough for nearly three hours, with five nodes sampled four times a second.
"""


@dataclass
class Invariants:
    """Checks Raft's safety properties on the status samples of one Raft group, as the samples arrive.

    In a sharded cluster, ``groups`` holds one more instance for each additional group. ``violations`` keeps the first
    violation of each property.

    Two flags limit the checks for systems that report less. If ``exact_terms`` is false, a node's reported term may be
    out of step with its role (see ``Target``). Election safety, leader completeness and durable state are then not
    checked. If ``log_indexes`` is false, the system reports no log indexes. No check is reported then, and the class
    only records the leaders.
    """

    exact_terms: bool = True
    log_indexes: bool = True
    violations: dict[str, Check] = field(default_factory=dict)
    judged: set[str] = field(default_factory=set)
    """The invariants of WHY_UNJUDGED for which samples were compared. Like ``violations``, all groups share it."""
    leaders: dict[tuple[int, int], tuple[str, float]] = field(default_factory=dict)
    """Each leader's name and when it was first seen.

    The key is ``(term, 0)``. For a system that reports no terms it is ``(0, n)``, where ``n`` numbers the leaders.
    """
    leading: set[tuple[str, int]] = field(default_factory=set)
    """The node processes whose latest status said that they were the leader.

    Each is a pair of the node's name and a number that changes at each restart (``life`` in ``feed``).
    """
    elected: dict[int, NodeSample] = field(default_factory=dict)
    by_term: dict[int, NodeSample] = field(default_factory=dict)
    commits: dict[tuple[str, int], NodeSample] = field(default_factory=dict)
    digests: dict[int, NodeSample] = field(default_factory=dict)
    furthest: NodeSample | None = None
    terms: dict[str, NodeSample] = field(default_factory=dict)
    votes: dict[tuple[str, int], NodeSample] = field(default_factory=dict)
    committed: dict[str, NodeSample] = field(default_factory=dict)
    samples: int = 0
    group: int = HOME
    groups: dict[int, Invariants] = field(default_factory=dict)

    def feed(self, sample: NodeSample, life: int) -> None:
        """Check one status sample. ``life`` is the incarnation of the node's process, and changes at each restart."""
        if not sample.role:
            return
        self.samples += 1
        if self.furthest is not None and self.furthest.node != sample.node:
            self.judged.add(ELECTION)
        for invariants, replica in self._by_group(sample):
            invariants.feed(replica, life)
        self._see_leader(sample, life)
        if not self.log_indexes:
            return
        self._see_completeness(sample)
        self._see_commit(sample, life)
        self._see_digest(sample)
        if self.exact_terms and sample.settled:
            self._see_disk(sample)
        if self.furthest is None or sample.commit > self.furthest.commit:
            self.furthest = sample

    def finish(self, last: Sequence[NodeSample]) -> None:
        """Run the final check that no committed log entry was lost.

        ``last`` has a sample of every node, taken after healing when the cluster is idle (see ``is_at_rest``).
        """
        if self.furthest is None:
            return
        self.judged.add(PRESERVED)
        holders = sum(sample.applied >= self.furthest.commit for sample in last)
        finding = STUCK if 2 * holders > len(last) else GONE
        for sample in last:
            for invariants, replica in self._by_group(sample):
                # Only leaders are checked, since a newly placed replica may be catching up at any time.
                if replica.role == "leader":
                    invariants.finish([replica])
            if sample.role and sample.applied < self.furthest.commit:
                self._violated(
                    PRESERVED,
                    f"{sample.node} ends at index {sample.applied}, but {self.furthest.node} called index "
                    f"{self.furthest.commit} committed at {self.furthest.time_s:.2f} s: {finding}",
                    sample.time_s,
                )

    def checks(self) -> list[Check]:
        """Return the result of each invariant's check. The results are "unknown" if no node ever reported its
        status.
        """
        if not self.log_indexes:
            return []
        names = (*((ELECTION, COMPLETE, DURABLE) if self.exact_terms else ()), COMMIT, PREFIX, PRESERVED)
        return [self.violations.get(name) or self._unviolated(name) for name in names]

    def _unviolated(self, name: str) -> Check:
        if not self.samples:
            return Check(name=name, validity=Validity.UNKNOWN, sentence="no node ever reported its status")
        if name in WHY_UNJUDGED and name not in self.judged:
            return not_applicable(name, WHY_UNJUDGED[name])
        return Check(name=name, validity=Validity.VALID)

    def _by_group(self, sample: NodeSample) -> Iterator[tuple[Invariants, NodeSample]]:
        for its in sample.replicas:
            if its.group != HOME:
                if its.group not in self.groups:
                    self.groups[its.group] = Invariants(violations=self.violations, judged=self.judged, group=its.group)
                said = {name: getattr(its, name) for name in ("role", "term", "commit", "applied", "last", "digest")}
                yield self.groups[its.group], msgspec.structs.replace(sample, **said, settled=False, replicas=())

    def _see_leader(self, sample: NodeSample, life: int) -> None:
        if sample.role != "leader":
            self.leading.discard((sample.node, life))
            return
        if not sample.term and (sample.node, life) in self.leading:
            return
        self.leading.add((sample.node, life))
        key = (sample.term, 0 if sample.term else len(self.leaders))
        node, time_s = self.leaders.setdefault(key, (sample.node, sample.time_s))
        if node != sample.node and self.exact_terms:
            self._violated(
                ELECTION,
                f"{node} (at {time_s:.2f} s) and {sample.node} (at {sample.time_s:.2f} s) were both leader of term "
                f"{sample.term}",
                sample.time_s,
            )

    def _see_completeness(self, sample: NodeSample) -> None:
        """Check leader completeness: a leader's log must reach the highest commit index seen in any earlier term.

        The check compares two status samples: the leader's first one, and the one that reported the commit index. They
        may arrive in either order.
        """
        if not self.exact_terms:
            return
        known = self.by_term.setdefault(sample.term, sample)
        if sample.commit > known.commit:
            self.by_term[sample.term] = sample
        if sample.role == "leader" and sample.term not in self.elected:
            self.elected[sample.term] = sample
            for term, committed in self.by_term.items():
                if term < sample.term:
                    self._compare(sample, committed, sample.time_s)
        if known is sample or sample.commit > known.commit:
            for term, leader in self.elected.items():
                if term > sample.term:
                    self._compare(leader, sample, sample.time_s)

    def _compare(self, leader: NodeSample, committed: NodeSample, time_s: float) -> None:
        self.judged.add(COMPLETE)
        if committed.commit > leader.last:
            self._violated(
                COMPLETE,
                f"{leader.node} leads in term {leader.term} with a log that ended at {leader.last} (at "
                f"{leader.time_s:.2f} s), but {committed.node} in term {committed.term} called index "
                f"{committed.commit} committed (at {committed.time_s:.2f} s)",
                time_s,
            )

    def _see_commit(self, sample: NodeSample, life: int) -> None:
        before = self.commits.get((_disk(sample), life))
        if self.group == HOME and before is not None and sample.commit < before.commit:
            self._violated(
                COMMIT,
                f"the commit index of {sample.node} fell from {before.commit} (at {before.time_s:.2f} s) to "
                f"{sample.commit} (at {sample.time_s:.2f} s) without a restart",
                sample.time_s,
            )
        self.commits[_disk(sample), life] = sample

    def _see_digest(self, sample: NodeSample) -> None:
        if not sample.digest:
            return
        if len(self.digests) >= DIGESTS_MAX:
            self.digests.clear()
        known = self.digests.setdefault(sample.applied, sample)
        if known is not sample:
            self.judged.add(PREFIX)
        if known.digest != sample.digest:
            self._violated(
                PREFIX,
                f"at index {sample.applied} the data of {sample.node} (at {sample.time_s:.2f} s) differ from those of "
                f"{known.node} (at {known.time_s:.2f} s): digests {sample.digest} and {known.digest}",
                sample.time_s,
            )

    def _see_disk(self, sample: NodeSample) -> None:
        node = _disk(sample)
        term = self.terms.setdefault(node, sample)
        if sample.vote:
            self.votes.setdefault((node, sample.term), sample)
        vote = self.votes.get((node, sample.term), sample)
        committed = self.committed.setdefault(node, sample)
        if sample.term < term.term:
            self._forgot(sample, term, f"was in term {term.term}", f"is in term {sample.term}")
        elif vote.vote != sample.vote:
            now = f"says there that it has voted for {sample.vote or 'nobody'}"
            self._forgot(sample, vote, f"had voted for {vote.vote} in term {vote.term}", now)
        elif sample.last < committed.commit:
            was = f"called index {committed.commit} committed"
            now = f"has a log that ends at {sample.last}"
            self._forgot(sample, committed, was, now)
        if sample.term > term.term:
            self.terms[node] = sample
        if sample.commit > committed.commit:
            self.committed[node] = sample

    def _forgot(self, sample: NodeSample, before: NodeSample, was: str, now: str) -> None:
        self._violated(
            DURABLE,
            f"{sample.node} {was} (at {before.time_s:.2f} s) and {now} (at {sample.time_s:.2f} s): its disk forgot it",
            sample.time_s,
        )

    def _violated(self, name: str, sentence: str, time_s: float) -> None:
        sentence = sentence if self.group == HOME else f"in group {self.group}, {sentence}"
        self.violations.setdefault(name, Check(name=name, validity=Validity.INVALID, sentence=sentence, time_s=time_s))


def is_at_rest(samples: Sequence[NodeSample]) -> bool:
    """Whether the samples of one poll show that every committed log entry has been applied.

    The log grows even without clients, as long as a key or a lock has a time to live. Without this test, an entry that
    is just not applied yet could be mistaken for a lost one.
    """
    one_poll = Invariants()
    for sample in samples:
        one_poll.feed(sample, life=0)
    one_poll.finish(samples)
    return PRESERVED not in one_poll.violations


def _disk(sample: NodeSample) -> str:
    """Return an identifier for the disk of the sampled node: the node's Raft identity, or its name if it reports none.

    Neither is ever reused, so the same identifier always means the same disk.
    """
    return sample.identity or sample.node
