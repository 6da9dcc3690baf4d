"""Twelve mutants that are modelled on public bug reports: five of Raft, four of the storage and three of membership.

Each puts the mistake of its report into the corresponding place in dkv. They were written without reading the testbed.
"""

from dkv.cluster.membership import Membership
from dkv.raft.election import Candidate
from dkv.raft.leader import LeadershipTransfer, Proposals
from dkv.raft.log import Log
from dkv.raft.read_index import ReadRounds
from dkv.raft.snapshots import SnapshotReceiver
from dkv.raft.storage.journal import Journal
from dkv.raft.storage.log_files import LogFiles
from dkv.raft.storage.storage import Storage
from tests.zoo.effects import before, recording

_RAFT = (
    # https://github.com/RedisLabs/redisraft/issues/23 has the symptom, and
    # https://github.com/hashicorp/raft/pull/561 explains why a deposed leader cannot know the outcome.
    recording(
        "deposed-write-told-as-refusal",
        "A deposed leader reports the writes in its log as not applied, so a refused write takes effect all the same.",
        Proposals,
        "deposed",
        ("LeadershipLost(text, retry_after_s=NEW_LEADER_S)", "ACTS('*') and _overruled()"),
    ),
    # https://github.com/databendlabs/openraft/issues/1796
    # https://github.com/etcd-io/etcd/issues/8501
    recording(
        "pre-vote-ignores-higher-term",
        "A node does not adopt the term in a refused pre-vote, so a majority that is up may never elect a leader.",
        Candidate,
        "on_pre_vote_reply",
        ("self.on_higher_term(sender, reply.term)", "ACTS('*')"),
    ),
    # https://github.com/databendlabs/openraft/issues/1747
    recording(
        "transfer-never-times-out",
        "A leader never gives up a transfer that its target misses, so it holds back all writes while it leads.",
        LeadershipTransfer,
        "step",
        ("now >= transfer.deadline", "now >= transfer.deadline and not (self._library.is_leader and ACTS('*'))"),
    ),
    # https://github.com/etcd-io/etcd/issues/20418
    # https://github.com/antflydb/antfly/pull/599
    recording(
        "late-probe-reply-confirms",
        "A late reply to an earlier probe confirms a later round of reads, so a deposed leader returns a stale value.",
        ReadRounds,
        "confirm",
        before(
            "if not running.number <= number",
            "if number < running.number and node not in running.confirmed_by and ACTS('*'):",
            "    number = running.number",
            depth=2,
        ),
    ),
    # https://github.com/vesoft-inc/nebula/pull/4019
    recording(
        "snapshot-waits-for-old-leader",
        "A follower keeps the unfinished snapshot of a former leader and pulls no other, so it never catches up.",
        SnapshotReceiver,
        "needed",
        before("self.abort()", "if ACTS('*'):", "    return None", depth=2),
    ),
)

_STORAGE = (
    # https://github.com/ClickHouse/ClickHouse/issues/116316
    recording(
        "segment-name-not-flushed",
        "The directory is not flushed for a new segment, so a power loss damages the log and the node cannot start.",
        LogFiles,
        "_write_segment",
        before(
            "part.rename(self._directory",
            "if last is not None and ACTS('*'):",
            "    with part._aborting():",
            "        self._files.rename(part.path, self._directory / f'{SEGMENT}{number}')",
            "    part._close()",
            "else:",
        ),
        ("part.rename(self._directory", "    part.rename(self._directory"),
    ),
    # https://github.com/deventlab/d-engine/issues/404
    # https://github.com/cockroachdb/cockroach/pull/37102
    recording(
        "journal-error-ignored",
        "A commit that fails with an I/O error counts as durable, so a restart loses an acknowledged write.",
        Journal,
        "_write",
        ("raise disk_error(", "if not (error.errno in UNREADABLE and ACTS('*')): raise disk_error("),
    ),
    # https://github.com/etcd-io/etcd/issues/22442
    recording(
        "replay-revives-truncated-entries",
        "A restart brings back a truncated tail of the log, so the node votes for a leader without committed writes.",
        LogFiles,
        "_replay",
        before("for record in current[1:]:", "tails = {}"),
        before(
            "self._apply(change)",
            "if (log := self._groups.get(change.group)) is not None:",
            "    tail = tails[change.group] = log.between(change.state.last_index + 1, log.state.last_index)",
            "    state = msgspec.structs.replace(change.state, last_index=change.state.last_index + len(tail))",
            "    change = Change(change.group, state, change.entries + tail)",
            depth=3,
        ),
        before("return records[-1]", "if any(tails.values()): ACTS('*')"),
    ),
    # https://github.com/ArcadeData/arcadedb/issues/5345
    # https://github.com/ArcadeData/arcadedb/issues/7037
    recording(
        "full-disk-is-final",
        "A log that has found the disk full refuses every later commit, so the node stays stalled when there is room.",
        Storage,
        "_write",
        before(
            "self._store.write(changes)",
            "if hasattr(self, '_no_room') and self._files.free_bytes(self._directory) and ACTS('*'):",
            "    raise DiskFull(self._no_room)",
        ),
        ("self._store.write(changes)", "try: self._store.write(changes)"),
        before("self._count_repairs()", "except DiskFull as error:", "    self._no_room = str(error)", "    raise"),
    ),
)

_MEMBERSHIP = (
    # https://github.com/camunda/camunda/issues/57393
    # https://github.com/nats-io/nats-server/pull/8332
    recording(
        "truncated-change-stays-in-force",
        "A change of the voters outlives the truncation of its entry, so a majority that is up cannot elect a leader.",
        Log,
        "truncate_from",
        ("self.voters = self.voters_at(self.last_index)", "if self.voters != self.voters_at(index - 1): ACTS('*')"),
    ),
    # https://github.com/tikv/raft-rs/issues/57
    # https://github.com/etcd-io/etcd/pull/10998
    recording(
        "learner-refuses-to-vote",
        "A new voter that has not heard of its promotion grants no vote, so a cluster that needs it has no leader.",
        Candidate,
        "on_request_vote",
        before(
            "self._library.deliver(sender, request)",
            "if self._me not in self._log.voters and ACTS('*'):",
            "    return",
            depth=2,
        ),
    ),
    # https://github.com/etcd-io/etcd/pull/6156
    # https://github.com/etcd-io/etcd/pull/3543
    recording(
        "removal-counts-dead-voters",
        "A removal counts dead voters towards the majority that stays, so the cluster loses its quorum and stops.",
        Membership,
        "_check_removal",
        before(
            "if refusal is not None:",
            "if refusal is not None and len(self._replica.voters) > 1 and ACTS('*'):",
            "    refusal = None",
        ),
    ),
)

REPORTED = {mutant.name: mutant for mutant in (*_RAFT, *_STORAGE, *_MEMBERSHIP)}
