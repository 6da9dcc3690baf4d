"""Groups become one state, whichever moment of a move or of a transaction each copy is of."""

from itertools import product

import pytest

from dkv.backup import copies, unshard
from dkv.backup.unshard import Endings, Merge, Replica
from dkv.kv import idempotency, locks, transactions
from dkv.kv.blocks import BadBlocks
from dkv.kv.commands import Code, Command, MarkedId, Op
from dkv.kv.sharded import entries, votes
from dkv.kv.sharded.entries import Branch, Verdict
from dkv.kv.state_machine import KeyValue
from dkv.slots import slot_of
from tests.dkv.backup.applying import TXN, apply

REVISION = 10**9
SLOT = slot_of("{m}")


class Group:
    """``past`` has its state after each entry."""

    def __init__(self, id, time_ms):
        self.id, self.time_ms, self.machine, self.past = id, time_ms, KeyValue(), []

    def do(self, *deeds):
        commands = [deed if isinstance(deed, Command) else entries.command_of(deed) for deed in deeds]
        result = apply(self.machine, *commands, time_ms=self.time_ms)
        self.past.append(list(self.machine.freeze()))
        return result.value

    def at(self, moment=-1):
        return Replica(self.id, KeyValue.load(iter(self.past[moment])))


def put(key, value, **more):
    return Command(Op.SET, key, value, **more)


@pytest.fixture
def groups():
    """Home has moved one slot to a group with another clock. ``{m}a`` was written before, during and after that."""
    home, other = Group(1, 5000), Group(2, 900_000)
    home.do(put("stays", "x"), put("{m}a", "1", id="early"), put("{m}b", "x", ttl_ms=700), locks.lock("l", "me", 500))
    home.do(entries.Begin())
    home.do(entries.Leave(1, [SLOT], 2))
    cursor = other.do(entries.Arrive(1, [SLOT], 1))
    for deed in (put("{m}a", "2"), entries.Freeze(1, [SLOT]), entries.Drop(1, ["{m}b"], False)):
        cursor = other.do(home.machine.shard.migration.next_copy(cursor, home.machine.revision, 5000)[0])
        home.do(deed)
    assert cursor is None
    home.do(entries.Drop(1, ["{m}a"], True))
    other.do(put("{m}a", "3", id="late"))
    return home, other


def merged(*replicas):
    merge = Merge(replicas)
    count, machine = merge.count(), KeyValue.load(merge.blocks(REVISION, {}))
    assert (machine.shard, machine.count, machine.digest()) == (None, count, machine.recompute_digest())
    return machine


def values(machine, *keys):
    return "".join("-" if (row := machine.get(key)) is None else row.value for key in keys)


def test_merging_shards_copied_during_a_move_keeps_the_newest_copy_of_the_moved_keys(groups):
    home, other = groups
    # A row for each moment of home, a column for each of the other group. "!" marks a slot that nobody has whole.
    wanted = [
        "1x  1x  1x  2x 3x",
        "1x  1x  1x  2x 3x",
        "1x  1x  1x  2x 3x",
        "2x  2x  2x  2x 3x",
        "2x  2x  2x  2x 3x",
        "2-! 2x! 2x! 2x 3x",
        "--! 1x! 2x! 2x 3x",
    ]
    for first, second in product(range(len(home.past)), range(len(other.past))):
        replicas = [home.at(first), other.at(second)]
        sign = "" if unshard.holder(replicas, SLOT) else "!"
        is_cut = unshard.has_each_slot_once({each.group: each.ownership for each in replicas})
        assert is_cut == (first <= 4 if second < 3 else first >= 4), (first, second)
        machine = merged(*replicas)
        assert values(machine, "{m}a", "{m}b") + sign == wanted[first].split()[second], (first, second)
        assert values(machine, "stays") == "x"


def test_merging_shards_takes_from_an_older_replica_only_the_keys_that_the_newer_no_longer_owns(groups):
    home, _ = groups
    home.do(put("stays", "y"))
    assert values(merged(home.at(), home.at(3)), "stays", "{m}a") == "y2"


def test_a_merge_preserves_ttls_revisions_idempotency_ids_locks_and_deletions(groups):
    home, other = groups
    other.do(*(put(f"{{m}}gone/{number}", "x") for number in range(2000)))
    other.do(entries.Prepare(TXN, [2], entries.Part(then=[(0, Command(Op.DELETE_PREFIX, "{m}gone/"))])))
    other.time_ms += 200
    other.do(entries.Finish(TXN, Verdict(Branch.THEN)))
    machine, row = merged(home.at(), other.at()), other.machine.get("{m}a")
    assert (machine.count, machine.get("{m}b").expires_ms - machine.clock_ms) == (3, 500)
    assert machine.locks.items() == home.machine.locks.items() != []
    assert apply(machine, put("{m}a", "3", id="late")).revision == row.revision
    assert apply(machine, put("{m}a", "1", id="early")).revision == 1
    assert machine.get("{m}a") == row


def test_merging_shards_keeps_the_newest_idempotency_ids_if_there_are_too_many(groups, monkeypatch):
    home, other = groups
    home.time_ms += 100
    home.do(put("stays", "y", id="youngest"))
    other.time_ms += 50
    other.do(Command(Op.CLOCK))
    monkeypatch.setattr(unshard, "IDS_MAX", 2)
    machine = merged(home.at(), other.at())
    assert [machine.has_answered(put("any", "", id=id)) for id in ("early", "late", "youngest")] == [False, True, True]


def test_a_retry_is_refused_if_merging_the_shards_dropped_the_idempotency_id(groups, monkeypatch):
    home, other = groups
    monkeypatch.setattr(idempotency, "IDS_MAX", 2)
    for mark in (100, 200):
        other.time_ms += 1
        other.do(put("{m}a", "4", id=MarkedId(f"at {mark}", mark)))
    other.time_ms += 1
    batch = [put(f"{{m}}{place}", "5", id=MarkedId(f"batch/{place}", 300)) for place in range(4)]
    other.do(*batch)
    assert (home.machine.ids.floor, other.machine.ids.floor) == (0, 100)
    assert merged(home.at(), other.at()).ids.floor == 100

    home.time_ms += 1000
    home.do(Command(Op.CLOCK))
    monkeypatch.setattr(unshard, "IDS_MAX", 1)
    machine = merged(home.at(), other.at())
    assert apply(machine, put("{m}a", "4", id=MarkedId("at 200", 200))).code is Code.MARK_EXPIRED
    assert apply(machine, batch[2]).revision == other.machine.revision


BEFORE, PREPARED, FINISHED, FORGOTTEN, LOST = -4, -3, -2, -1, None


@pytest.mark.parametrize(
    ("at_home", "at_other", "branch", "shown", "endings"),
    [
        (PREPARED, PREPARED, Branch.THEN, "TT", Endings(committed=1)),
        (PREPARED, FINISHED, Branch.THEN, "TT", Endings(committed=1)),
        (FINISHED, PREPARED, Branch.THEN, "TT", Endings(committed=1)),
        (PREPARED, FINISHED, Branch.NONE, "x3", Endings(aborted=1)),
        (PREPARED, BEFORE, Branch.THEN, "x3", Endings(aborted=1)),
        (BEFORE, PREPARED, Branch.THEN, "x3", Endings(aborted=1)),
        (PREPARED, FORGOTTEN, Branch.THEN, "xT", Endings(doubtful=1)),
        (PREPARED, LOST, Branch.THEN, "x-", Endings(doubtful=1)),
    ],
)
def test_a_merge_commits_or_aborts_a_prepared_transaction_according_to_its_votes(
    groups, at_home, at_other, branch, shown, endings
):
    command = transactions.command_of(transactions.Transaction([], [put("stays", "T"), put("{m}a", "T")]), "once")
    parts = votes.divide([command], lambda slot: 2 if slot == SLOT else 1, [1, 2])
    for group in groups:
        for step in (
            entries.Prepare(TXN, [1, 2], parts[group.id]),
            entries.Finish(TXN, Verdict(branch)),
            entries.Forget([TXN]),
        ):
            group.do(step)
    replicas = [group.at(moment) for group, moment in zip(groups, (at_home, at_other), strict=True) if moment]
    assert unshard.end_transactions(replicas) == endings
    machine = merged(*replicas)
    assert (values(machine, "stays", "{m}a"), machine.has_answered(command)) == (shown, shown == "TT")
    if (at_home, shown) == (PREPARED, "TT"):
        revisions = [machine.get(key).revision for key in ("stays", "{m}a")]
        assert [result.revision for result in apply(machine, command).value] == revisions


def test_copying_a_single_group_of_a_sharded_cluster_as_the_whole_state_is_refused(groups):
    with pytest.raises(BadBlocks, match="lacks the keys"):
        list(copies.copy(groups[0].past[-1], REVISION, ()))
