"""Twelve more mutants that are modelled on public bug reports of Raft implementations.

Each puts the mistake of its report into the corresponding place in dkv, or in pysyncobj where dkv relies on that. They
were written without reading the testbed.
"""

from pysyncobj import SyncObj

from dkv.raft.election import Candidate
from dkv.raft.guard import Guard
from dkv.raft.leader import LeadershipTransfer
from dkv.raft.read_index import RemoteReads
from dkv.raft.snapshots import SnapshotReceiver, SnapshotSender
from dkv.raft.state import Checkpointing
from dkv.raft.storage import journal
from dkv.raft.storage.log_files import LogFiles
from tests.zoo.effects import before, recording

_LEADERSHIP = (
    # https://github.com/hashicorp/raft/issues/94
    # https://github.com/neo4j/neo4j/pull/6289
    recording(
        "longer-log-outranks-later-term",
        "A node refuses a candidate whose log is shorter but of a later term, so a majority that is up has no leader.",
        Candidate,
        "on_pre_vote",
        before("is_ahead = ", "if granted and theirs.index < ours.index and ACTS('*'):", "    granted = False"),
    ),
    # https://github.com/databendlabs/openraft/issues/2080
    recording(
        "leader-without-quorum-stays",
        "A leader without a quorum does not step down, so its heartbeats keep a connected majority from serving.",
        SyncObj,
        "_onTick",
        (
            ":\n            self.__setState(_RAFT_STATE.FOLLOWER)",
            " and not ACTS('*'):\n            self.__setState(_RAFT_STATE.FOLLOWER)",
        ),
    ),
    # https://github.com/hashicorp/raft/issues/696
    recording(
        "transfer-outlives-leadership",
        "A leader that is deposed while a transfer waits never ends it, so it serves no write when it leads again.",
        LeadershipTransfer,
        "step",
        before(
            "if self._library.leader is not None and",
            "if not transfer.sent and not self._library.is_leader:",
            "    self._is_orphaned = True",
            "is_replaced = self._library.leader is not None and not self._library.is_leader",
            "if hasattr(self, '_is_orphaned') and (is_replaced or now >= transfer.deadline) and ACTS('*'):",
            "    return",
        ),
    ),
)

_REPLICATION_AND_READS = (
    # https://github.com/atomix/copycat/issues/29
    recording(
        "match-index-outlives-term",
        "A re-elected leader counts copies by the match indexes of its former term, so an acknowledged write is lost.",
        SyncObj,
        "_SyncObj__onBecomeLeader",
        (
            "self.__raftMatchIndex[node] = 0",
            "if not (self.__raftMatchIndex.get(node, 0) > self.__getCurrentLogIndex() and ACTS('*')):\n"
            "            self.__raftMatchIndex[node] = 0",
        ),
    ),
    # https://github.com/etcd-io/etcd/issues/9566
    recording(
        "lost-read-request-not-repeated",
        "A follower never repeats a lost request for a read index, so all its later reads wait behind it and time out.",
        RemoteReads,
        "next_question",
        ("now - self._asked_at < timeout_s", "now - self._asked_at < timeout_s or ACTS('*')"),
    ),
)

_SNAPSHOTS = (
    # https://github.com/RedisLabs/raft/issues/49
    recording(
        "stale-tail-refuses-snapshot",
        "A follower refuses a snapshot that ends within its conflicting log, so it does not catch up and writes stall.",
        Guard,
        "wants_snapshot",
        ("!= last.term", "!= last.term and not (last.index <= log.last_index and ACTS('*'))"),
    ),
    # https://github.com/databendlabs/openraft/pull/1113
    # https://github.com/logcabin/logcabin/issues/174
    recording(
        "new-snapshot-at-old-offset",
        "An interrupted transfer resumes a newer snapshot at the old offset, so the follower never catches up.",
        SnapshotSender,
        "answer",
        ("if index == pull.index else 0", "if index == pull.index or (index and pull.offset and ACTS('*')) else 0"),
    ),
    # https://github.com/RedisLabs/raft/pull/162
    recording(
        "failed-snapshot-counts-as-received",
        "A follower takes a snapshot that failed to load for received and pulls no other, so it never catches up.",
        SnapshotReceiver,
        "_verified",
        before(
            "self._transfer = None",
            "if isinstance(outcome, CheckpointCorrupt | DiskFull) and ACTS('*'):",
            "    return",
        ),
    ),
)

_STORAGE = (
    # https://github.com/etcd-io/etcd/issues/5230
    recording(
        "torn-write-taken-for-damage",
        "A torn last record of the journal counts as damage, so a node cannot start after a power loss in a commit.",
        journal,
        "doubt_about_end",
        before(
            "if next_at == half_bytes or",
            "heads = [_PLACE.unpack_from(data, at + _CHECKSUM.size)[:2] for at in places if next_at < half_bytes]",
            "def torn(): return 'ends with a record that has no whole copy' if next_key in heads and ACTS('*') else ''",
        ),
        ('return ""\n    if not any', "return torn()\n    if not any"),
        ('\n    return ""', "\n    return torn()"),
    ),
    # https://github.com/rabbitmq/ra/pull/589
    recording(
        "shortened-segment-deleted",
        "A segment that loses some of its entries is deleted with the rest, so a restart finds the log damaged.",
        LogFiles,
        "write",
        before("for change in changes:", "old_runs = {group: log.runs for group, log in self._groups.items()}"),
        before(
            "payload = _journal_payload(changes)",
            "cut = [(self._groups[group].runs, runs) for group, runs in old_runs.items() if self._should_roll]",
            "shortened = {run.segment for new, old in cut for run in new if run not in old}",
        ),
        before(
            "if self._garbage:",
            "self._garbage[:0] = [number for number in sorted(shortened) if number in self._segments and ACTS('*')]",
        ),
    ),
)

_MEMBERSHIP = (
    # https://github.com/RedisLabs/raft/pull/50
    # https://github.com/camunda/camunda/issues/57386
    recording(
        "unknown-candidate-gets-no-vote",
        "A node that missed an addition grants the new voter no vote, so a majority that is up may have no leader.",
        Candidate,
        "on_request_vote",
        before(
            "self._library.deliver(sender, request)",
            "if sender not in self._log.voters and request.term >= self._library.term and ACTS('*'):",
            "    return",
            depth=2,
        ),
    ),
    # https://github.com/canonical/raft/issues/250
    recording(
        "snapshot-has-uncommitted-voters",
        "A snapshot holds a change of the voters that is later overruled, so a majority that is up may have no leader.",
        Checkpointing,
        "_begin",
        before(
            "header = CheckpointHeader(",
            "voters = self._log.voters_at(applied_index)",
            "if set(voters) != set(self._log.voters) and ACTS('*'):",
            "    voters = self._log.voters",
        ),
        ("self._log.voters_at(applied_index),", "voters,"),
    ),
)

REPORTED_AGAIN = {
    mutant.name: mutant for mutant in (*_LEADERSHIP, *_REPLICATION_AND_READS, *_SNAPSHOTS, *_STORAGE, *_MEMBERSHIP)
}
