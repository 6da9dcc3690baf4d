"""Roles become names."""

import random
from dataclasses import replace

import pytest
from dkv_harness.cluster.access.links import around
from dkv_harness.faults.world import resolve
from dkv_harness.history.records import NodeSample
from dkv_harness.survey.survey import Survey

from tests.harness.surveys import survey_from

NODES = ("n1", "n2", "n3", "n4", "n5")


def view(leader: str = "n2") -> Survey:
    samples = {
        name: NodeSample(
            time_s=0, node=name, process="running", role="leader" if name == leader else "follower", term=3
        )
        for name in NODES
    }
    return survey_from(samples.values())


@pytest.mark.parametrize(
    ("roles", "taken", "allowed"),
    [
        (("leader",), (), [{"n2"}]),
        (("follower",), (), [{"n1"}, {"n3"}, {"n4"}, {"n5"}]),
        (("leader",), ("n2",), [{"n1"}, {"n3"}, {"n4"}, {"n5"}]),
        (("n4",), (), [{"n4"}]),
        (("n9",), (), [{name} for name in NODES]),
        (("all",), ("n1",), [{"n2", "n3", "n4", "n5"}]),
        (("leader", "any"), ("n1", "n3", "n4"), [{"n2", "n5"}]),
        (("any", "any", "any"), ("n1", "n3", "n4"), [{"n2", "n5"}]),
        (("leader",), NODES, [set()]),
    ],
)
def test_roles_resolve_to_distinct_nodes_among_the_allowed_ones(
    roles: tuple[str, ...], taken: tuple[str, ...], allowed: list[set[str]]
) -> None:
    for seed in range(20):
        chosen = resolve(roles, view(), taken, random.Random(seed))
        assert set(chosen) in allowed
        assert len(chosen) == len(set(chosen))


def test_the_leader_role_resolves_to_the_self_declared_leader_even_while_it_is_cut_off() -> None:
    survey = replace(view(), cuts=around(["n2"], NODES))
    assert (survey.leader, resolve(("leader",), survey, (), random.Random(1))) == (None, ("n2",))
