"""Each check of a sharded run holds of a sound cluster, and fails of one with the flaw that it is for."""

from typing import Any

import pytest
from dkv_harness.chaos.shard_audit import Marker
from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.errors import UsageError
from dkv_harness.experiment.invariants import Invariants
from dkv_harness.experiment.shard_checks import Epochs, at_rest
from dkv_harness.faults.catalog import asked
from dkv_harness.history.records import Check, Validity
from dkv_harness.interfaces import Ability
from dkv_harness.workloads.revision_order import Order
from msgspec.structs import replace

from tests.harness.sharded import TABLE, samples


def flaws(checks: list[Check]) -> str:
    return "; ".join(check.sentence for check in checks if check.validity is not Validity.VALID)


def test_a_healthy_sharded_cluster_passes_the_final_checks() -> None:
    assert flaws(at_rest(TABLE, samples(), 60)) == ""


@pytest.mark.parametrize(
    ("node", "change", "said"),
    [
        ("n2", {"prepared": 1}, "group 2 still holds keys for 1 prepared transaction, says its leader n2"),
        ("n2", {"slots": 65}, "group 2 owns 65 slots, and the table gives it 64 (its leader is n2)"),
        ("n2", {"role": "follower"}, "group 2 has 0 leaders among n2, n3, n4"),
        ("n2", {"voters": ("n2", "n3")}, "the voters of group 2 are n2, n3, and the table names n2, n3, n4"),
        ("n4", {"group": 3}, "group 3 is open at n1, n3, n4, n5, and the table names n1, n3, n5"),
        ("n3", {"digest": "other"}, "in group 2 n3 and n2 hold different data at index 7"),
        ("n3", {"applied": 6}, "in group 2 n3 is at index 6 and n2 at 7"),
    ],
)
def test_a_faulty_replica_fails_the_final_shard_checks(node: str, change: dict[str, Any], said: str) -> None:
    assert said in flaws(at_rest(TABLE, samples((node, 2), **change), 60))


def test_uneven_slot_counts_fail_the_check_unless_balancing_is_off() -> None:
    uneven = replace(TABLE, slots=(2, *TABLE.slots[1:]))
    said = "group 2 has 65 slots and group 1 has 63, says n1"
    assert said in flaws(at_rest(uneven, samples(), 60))
    assert said not in flaws(at_rest(replace(uneven, balance=False), samples(), 60))


def test_uneven_leadership_passes_the_check_while_the_balancer_avoids_a_node() -> None:
    n1, n2, _, _, n5 = samples(("n2", 4), role="leader")
    n3, n4 = samples(("n4", 4), role="follower")[2:4]
    assert flaws(at_rest(TABLE, [n1, n2, n3, n4, n5], 60)).endswith("n2 has 2 leaderships and n4 has 0")
    assert flaws(at_rest(TABLE, [n1, n2, n3, replace(n4, avoided=True), n5], 60)) == ""


@pytest.mark.parametrize(
    ("version", "group", "epoch", "said"),
    [
        (10, 2, 3, ""),
        (8, 2, 1, ""),
        (10, 2, 2, "slot 0 belongs to group 1 and, says n1, to group 2 in epoch 2"),
        (10, 2, 1, "the epoch of slot 0 fell from 2 to 1 with version 10 of the table, say n1 and n1"),
    ],
)
def test_the_slot_epoch_check_rejects_a_decrease_but_tolerates_an_outdated_table(
    version: int, group: int, epoch: int, said: str
) -> None:
    epochs = Epochs()
    epochs.feed(TABLE, 1.0)
    epochs.feed(replace(TABLE, version=version, slots=(group, *TABLE.slots[1:]), epochs=(epoch, *TABLE.epochs[1:])), 2)
    assert flaws([epochs.check()]) == said


@pytest.mark.parametrize(
    ("change", "names"),
    [
        ({"commit": 0, "applied": 0, "last": 0, "digest": "of a new replica"}, []),
        ({"role": "leader"}, ["election safety"]),
        ({"role": "leader", "term": 2, "last": 6, "commit": 6}, ["leader completeness"]),
        ({"digest": "other"}, ["committed prefix"]),
    ],
)
def test_raft_invariants_are_checked_separately_for_each_group(change: dict[str, Any], names: list[str]) -> None:
    invariants = Invariants()
    for sample in (*samples(), *samples(("n3", 2), **change)):
        invariants.feed(sample, 1)
    assert list(invariants.violations) == names
    assert all(check.sentence.startswith("in group 2, ") for check in invariants.violations.values())


def test_the_per_key_revision_check_compares_only_revisions_of_the_same_key() -> None:
    order = Order(by_key=True)
    for key, revision in (("a", 9), ("b", 3), ("b", 4)):
        order.acknowledged(order.before(key), key, revision, "n1")
    assert order.check().validity is Validity.VALID
    order.acknowledged(order.before("a"), "a", 8, "n1")
    assert order.check().validity is Validity.INVALID


def test_a_marker_key_must_keep_its_revision_until_it_expires() -> None:
    lasting, mortal = (Marker("m", is_mortal, revision=5) for is_mortal in (False, True))
    assert [lasting.read("m", 5), lasting.repeated(5), mortal.read("m", 5), mortal.read(None, 0)] == [""] * 4
    assert "at revision 6" in lasting.read("m", 6)
    assert "got revision 6" in lasting.repeated(6)
    assert "is gone" in lasting.read(None, 0)
    assert "had expired and is back" in mortal.read("m", 5)


def test_shard_faults_are_planned_only_for_clusters_with_enough_groups_and_suitable_replica_counts() -> None:
    def kinds(words: str, groups: int, replicas: int | None = None) -> set[str]:
        return set(asked(words, tuple(Ability), 5, Layout(groups, replicas)))

    assert kinds("all", 6, 3) - kinds("all", 1) == kinds("shards", 6, 3) == kinds("shards", 6) | {"move-replica"}
    assert kinds("add-group,move-slots", 1) == {"add-group", "move-slots"}
    with pytest.raises(UsageError, match="--groups"):
        kinds("shards", 1)
    with pytest.raises(UsageError, match="--replicas"):
        kinds("move-replica", 6)
