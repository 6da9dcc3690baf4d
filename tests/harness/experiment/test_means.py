"""Which faults a system gets on a machine, and what a refusal says."""

import pytest
from dkv_harness.cluster.configuration.layout import ONE_GROUP
from dkv_harness.errors import UsageError
from dkv_harness.experiment.means import clocks_of, means_of
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.injectors import faketime, relay


@pytest.fixture(autouse=True)
def _a_machine_with_all_means(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (faketime, relay):
        monkeypatch.setattr(module, "obstacle", lambda: None)


def families(system: str, faults: str, no_kernel: str | None = None) -> set[str]:
    return {KINDS[kind].family for kind in means_of(system, no_kernel).kinds(faults, 3, ONE_GROUP, seed=1)}


OUTSIDE = {"links", "clients", "disk", "power", "corruption", "resets", "slow"}


@pytest.mark.parametrize(
    ("system", "more"),
    [("dkv", {"clients", "resets", "slow"}), ("etcd", OUTSIDE), ("nats", OUTSIDE), ("zookeeper", OUTSIDE | {"clock"})],
)
def test_the_fault_set_named_everything_has_more_fault_families_than_the_set_named_all(
    system: str, more: set[str]
) -> None:
    assert families(system, "everything") - families(system, "all") == more


def test_clock_faults_for_an_untested_system_must_be_requested_by_name() -> None:
    assert "clock" not in families("maelstrom", "everything")
    assert "clock" in families("maelstrom", "everything,clock")
    assert families("maelstrom", "wall-jump") == {"clock"}


@pytest.mark.parametrize(
    ("faults", "by_seed"),
    [("clock", [["monotonic"], ["wall"]]), ("wall-jump", [["wall"]] * 2), ("clock-rate", [["monotonic"]] * 2)],
)
def test_a_run_of_another_system_disturbs_either_the_wall_or_the_monotonic_clock_but_not_both(
    faults: str, by_seed: list[list[str]]
) -> None:
    means = means_of("maelstrom", None)
    assert [clocks_of(means.kinds(faults, 3, ONE_GROUP, seed)) for seed in (0, 1)] == by_seed


@pytest.mark.parametrize(
    ("system", "faults", "no_kernel", "told"),
    [
        ("etcd", "clock", None, "libfaketime cannot set the monotonic clock of etcd"),
        ("zookeeper", "clock-jump", None, "libfaketime cannot set the monotonic clock of zookeeper"),
        ("etcd", "partition", "nft is missing", "need network namespaces, but nft is missing"),
        ("dkv", "clients", "nft is missing", "need network namespaces, but nft is missing"),
        ("dkv", "everything", "nft is missing", "list the fault families"),
    ],
)
def test_an_unavailable_fault_is_refused_with_the_reason(
    system: str, faults: str, no_kernel: str | None, told: str
) -> None:
    with pytest.raises(UsageError, match=told):
        families(system, faults, no_kernel)


def test_without_libfaketime_only_the_faults_that_need_it_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faketime, "obstacle", lambda: "libfaketime is not installed")
    assert families("etcd", "everything") >= OUTSIDE
    assert "links" in families("maelstrom", "everything")
    for system, faults in (("zookeeper", "everything"), ("maelstrom", "clock")):
        with pytest.raises(UsageError, match="libfaketime is not installed"):
            families(system, faults)
