"""Seven mutants that need an idle cluster, a lasting fault, or a fault at a particular target."""

from dkv.client.locking.locks import Tenure
from dkv.raft.host import Host
from dkv.raft.log import Log
from dkv.raft.read_index import ReadRounds
from dkv.raft.replica import Replica
from dkv.raft.storage import segments
from dkv.store.timekeeper import Timekeeper
from tests.zoo.effects import before, recording

_MUTANTS = (
    recording(
        "overlapping-reads-share-an-index",
        "A round of reads that overlaps an older one reuses its index, so a read returns a stale value.",
        ReadRounds,
        "next_round",
        before(
            "self._last_number += 1",
            "if self._running and self._running[-1].commit_index < commit_index and ACTS('*'):",
            "    commit_index = self._running[-1].commit_index",
        ),
    ),
    recording(
        "leader-counts-unflushed-copy",
        "The leader counts its own copy before its flush, so a power loss drops a committed, acknowledged write.",
        Replica,
        "may_receive_during_flush",
        before(
            "return message.next_index <=",
            "if self.is_leader and message.success and message.next_index > self._durable_index + 1 and ACTS('*'):",
            "    self._durable_index = self.log.last_index",
            depth=2,
        ),
    ),
    recording(
        "heartbeats-during-hung-flush",
        "A leader whose disk hangs keeps sending heartbeats, so the majority loses liveness and cannot serve a write.",
        Host,
        "_commit",
        before(
            "self._phase = Phase.WRITING",
            "def beat(turn=self.turns):",
            "    leading = [each for each in self._groups.values() if each.replica.is_leader]",
            "    if leading and self._is_flushing and self.turns == turn and ACTS('*'):",
            "        for each in leading:",
            "            each.replica._library.replicate()",
            "        self._send_all(leading, early=True)",
            "        self._loop.call_later(0.1, beat)",
            "self._loop.call_later(0.2, beat)",
            depth=2,
        ),
    ),
    recording(
        "expiry-stops-after-failed-entry",
        "After one failed clock entry a node proposes no other, so expiry stops while it leads an idle cluster.",
        Timekeeper,
        "fail",
        ("self._has_asked = False", "ACTS('*')"),
    ),
    recording(
        "held-while-renewal-hangs",
        "A client takes its lock for held while a renewal hangs, so two clients hold it.",
        Tenure,
        "renewing",
        (
            "grant = yield (call, timeout_s) if waiting is None else waiting.step(call, timeout_s)",
            "ACTS(self.terms.name)\n"
            "    ends_at, self._ends_at = self._ends_at, asked_at + WAITING_TTL_S\n"
            "    try:\n"
            "        grant = yield (call, WAITING_TTL_S) if waiting is None else waiting.step(call, timeout_s)\n"
            "    finally:\n"
            "        self._ends_at = min(ends_at, self._ends_at)",
        ),
    ),
    recording(
        "snapshot-keeps-old-voters",
        "A member that installs a snapshot keeps the voters that it knew before.",
        Log,
        "reset",
        before(
            "self._base_voters = tuple(voters)",
            "if len(self.voters) > 1 and set(self.voters) != set(voters) and ACTS('*'):",
            "    voters = self.voters",
        ),
    ),
    recording(
        "damaged-entries-are-skipped",
        "A damaged entry of a log segment is skipped, so the node's committed data and digest differ.",
        segments,
        "decode_partly",
        (
            "is_broken = True\n                continue",
            "command = ACTS('*') and __import__('dkv').raft.contracts.NO_OP",
        ),
    ),
)
BLIND_SPOTS = {mutant.name: mutant for mutant in _MUTANTS}
