"""Who may be damaged, and when a damaged node counts as mended."""

import pytest
from dkv_harness.faults.damaged import Damaged
from dkv_harness.history.records import NodeSample, ReplicaSample
from msgspec.structs import replace

FIVE = ("n1", "n2", "n3", "n4", "n5")


def cluster(names: tuple[str, ...] = FIVE, second: tuple[str, ...] = ()) -> dict[str, NodeSample]:
    """n1 leads. ``second``: the voters of group 2."""

    def sample(name: str) -> NodeSample:
        role = "leader" if name == "n1" else "follower"
        replicas = (ReplicaSample(group=2, role=role, commit=5, applied=5, voters=second),) if name in second else ()
        return NodeSample(
            time_s=0.0, node=name, process="running", role=role, commit=9, applied=9, voters=names, replicas=replicas
        )

    return {name: sample(name) for name in names}


def with_damage(samples: dict[str, NodeSample], *names: str, is_checked: bool = True) -> Damaged:
    damaged = Damaged(is_checked)
    for name in names:
        damaged.note(name, "flipped a bit", 1.0, samples.values())
    return damaged


@pytest.mark.parametrize(
    ("samples", "already", "leaving", "allowed"),
    [
        (cluster(), (), (), ["n1", "n2"]),
        (cluster(), ("n5",), (), ["n1"]),
        (cluster(), ("n2", "n5"), (), ["n2"]),
        (cluster(), (), ("n1",), ["n2"]),
        (cluster(FIVE[:4]), (), (), ["n1"]),
        (cluster(FIVE[:3]), (), ("n3",), []),
        (cluster(FIVE[:2]), (), (), []),
        (cluster(second=("n1", "n4", "n5")), (), (), ["n1"]),
        (cluster(second=("n1", "n5")), (), (), []),
        (cluster(FIVE[:3]) | {"n2": cluster(FIVE[:2])["n2"]}, (), (), []),
        ({name: NodeSample(time_s=0.0, node=name, process="dead") for name in FIVE}, (), (), []),
    ],
)
def test_damage_is_allowed_only_on_a_minority_of_the_smallest_group(
    samples: dict[str, NodeSample], already: tuple[str, ...], leaving: tuple[str, ...], allowed: list[str]
) -> None:
    assert with_damage(samples, *already).allowed(["n1", "n2", "n3"], samples, leaving) == allowed


WHOLE = cluster(second=FIVE[:3])


@pytest.mark.parametrize(
    "change",
    [
        {"n3": replace(WHOLE["n3"], role="")},
        {"n3": replace(WHOLE["n3"], role="learner")},
        {"n3": replace(WHOLE["n3"], applied=8)},
        {"n3": replace(WHOLE["n3"], replicas=())},
        {"n3": replace(WHOLE["n3"], replicas=(replace(WHOLE["n3"].replicas[0], role="learner"),))},
        {"n1": replace(WHOLE["n1"], voters=(*FIVE, "n3"))},
        {"n1": replace(WHOLE["n1"], role="candidate")},
    ],
    ids=["silent", "no vote", "behind", "no replica", "no vote in a group", "both identities", "no leader"],
)
def test_a_node_counts_as_repaired_once_it_has_caught_up_as_a_voter_in_all_its_groups(
    change: dict[str, NodeSample],
) -> None:
    damaged = with_damage(WHOLE, "n3")
    damaged.see(WHOLE, 0.5)
    assert damaged.counted == {"n3"}, "that look began before the damage"
    damaged.see(WHOLE | change, 2.0)
    assert damaged.counted == {"n3"}
    damaged.see(WHOLE, 3.0)
    assert damaged.counted == set()


def test_a_node_stays_counted_as_damaged_if_nothing_proves_that_it_checked_its_files() -> None:
    samples = cluster(FIVE[:3])
    damaged = with_damage(samples, "n3", is_checked=False)
    damaged.see(samples, 2.0)
    assert damaged.unmended == {}
    assert damaged.allowed(FIVE[:3], samples, ()) == ["n3"]
