"""Faults at their times: they do not meet on one node, refusals are recorded, what was begun is taken back."""

import asyncio
from collections.abc import Sequence
from unittest.mock import AsyncMock

import pytest
from dkv_harness.errors import Refused
from dkv_harness.experiment import assumptions
from dkv_harness.experiment.nemesis import Nemesis
from dkv_harness.faults.fault import Fault
from dkv_harness.history.records import FaultRecord, NodeSample, Phase
from dkv_harness.survey.survey import Survey

from tests.harness.experiment.planned_faults import fault
from tests.harness.fake_system import FakeSystem
from tests.harness.fake_target import FakeMembers
from tests.harness.surveys import survey_from
from tests.harness.virtual_time import run


def tormented(
    faults: list[Fault],
    system: FakeSystem | None = None,
    still_s: tuple[float, float] = (0.0, 0.0),
    leaving: Sequence[str] = (),
) -> tuple[list[FaultRecord], FakeSystem]:
    """``still_s``: from when to when the run's clock stands still."""
    system = system or FakeSystem(5, 1)
    records: list[FaultRecord] = []

    async def look(nemesis: Nemesis) -> None:
        while True:
            at_s = nemesis.world.clock()
            nemesis.world.survey, nemesis.world.surveyed_s = await system.survey(), at_s
            await asyncio.sleep(0.1)

    async def body() -> None:
        await system.start()
        loop = asyncio.get_running_loop()

        def clock() -> float:
            began, ended = still_s
            return loop.time() - max(0.0, min(loop.time(), ended) - began)

        nemesis = Nemesis(system.target().world(clock), 1, clock, records.append)
        nemesis.world.leaving.update(leaving)
        looking = asyncio.ensure_future(look(nemesis))
        await asyncio.sleep(0.2)
        await nemesis.run(faults)
        looking.cancel()
        assert nemesis.active == {}
        assert nemesis.world.claims == {}

    run(body())
    return records, system


@pytest.mark.parametrize(
    ("takeover_s", "role", "healed_s"),
    [(0.5, "follower", 2), (6, "follower", 7), (99, "follower", 11), (99, "member", 2)],
)
def test_isolating_the_leader_is_extended_until_another_node_takes_over_or_a_limit_passes(
    takeover_s: float, role: str, healed_s: float
) -> None:
    records: list[FaultRecord] = []

    def view(*roles: str) -> Survey:
        samples = [NodeSample(time_s=0, node=f"n{n}", process="running", role=its) for n, its in enumerate(roles, 1)]
        return survey_from(samples)

    async def body() -> None:
        await (system := FakeSystem(3, 1)).start()
        loop = asyncio.get_running_loop()
        world, zero_s = system.target().world(loop.time), loop.time()
        world.survey, world.surveyed_s = view("leader", role, role), 99
        loop.call_later(takeover_s, setattr, world, "survey", view("leader", "leader", role))
        nemesis = Nemesis(world, 1, lambda: loop.time() - zero_s, records.append)
        await nemesis.run([fault(1, "isolate-leader", 1, 1, "leader", failover_s=10)])

    run(body())
    assert of(records, 1, Phase.PROBE).began_s == pytest.approx(healed_s, abs=0.2)


@pytest.mark.parametrize(
    ("target", "leaders", "held"),
    [("leader", "ab", [True]), ("leader", "aa", [False]), ("any", "", [False]), ("follower", "a", [])],
)
def test_the_failover_assumption_fails_if_leader_faults_caused_no_leader_change(
    target: str, leaders: str, held: list[bool]
) -> None:
    assert [each.held for each in assumptions.failover([(fault(1, "pause", 0, 1, target), "")], leaders)] == held


def of(records: list[FaultRecord], number: int, phase: Phase) -> FaultRecord:
    return next(record for record in records if (record.fault, record.phase) == (number, phase))


def test_a_fault_is_injected_probed_and_healed_at_its_time() -> None:
    records, _ = tormented([fault(1, "kill", 1.0, 2.0, "leader")])
    assert [record.phase for record in records] == [Phase.INJECT, Phase.PROBE, Phase.HEAL]
    assert round(records[0].began_s, 3) == 1.0
    assert round(records[1].began_s, 3) == 3.0
    assert records[1].fired is True
    assert len({record.nodes for record in records}) == 1


def test_a_fault_interrupted_before_its_effect_was_checked_is_recorded_as_undecided() -> None:
    class Stuck(FakeSystem):
        async def kill(self, names: Sequence[str]) -> None:
            await asyncio.Event().wait()

    faults, records = [fault(1, "kill", 1.0, 1.0, "any")], list[FaultRecord]()

    async def body() -> None:
        await (system := Stuck(3, 1)).start()
        clock, survey = asyncio.get_running_loop().time, await system.survey()
        world = system.target().world(clock)
        world.survey, world.surveyed_s = survey, clock()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Nemesis(world, 1, clock, records.append).run(faults), 5.0)

    run(body())
    assert [(record.phase, len(record.nodes), record.fired) for record in records] == [(Phase.INJECT, 1, None)]
    assumption = assumptions.fired(assumptions.due(faults, records, 5.0))
    assert assumption.held
    assert assumption.sentence == (
        "none failed to fire: 0 of 1 faults fired; 1 undecided, because the run stopped before the effect was checked"
    )


def test_faults_keep_their_spacing_after_the_runs_clock_has_stalled() -> None:
    faults = [fault(1, "pause", 2.0, 1.0, "leader"), fault(2, "pause", 4.0, 1.0, "leader")]
    records, _ = tormented(faults, still_s=(1.0, 9.0))
    assert [round(of(records, number, Phase.INJECT).began_s, 3) for number in (1, 2)] == [2.0, 4.0]


def test_two_overlapping_pauses_never_hit_the_same_node() -> None:
    faults = [fault(number, "pause", 1.0, 2.0, "leader") for number in (1, 2)]
    records, _ = tormented(faults)
    assert of(records, 1, Phase.INJECT).nodes != of(records, 2, Phase.INJECT).nodes


def test_a_link_cut_may_overlap_a_pause_of_the_leader() -> None:
    records, system = tormented([fault(1, "pause", 1.0, 2.0, "leader"), fault(2, "isolate-leader", 1.1, 1.0, "leader")])
    assert of(records, 2, Phase.PROBE).fired is True
    assert not system.cuts


def test_a_fault_does_not_fire_when_other_faults_occupy_every_node() -> None:
    records, _ = tormented([fault(1, "kill-all", 1.0, 9.0, "all"), fault(2, "kill", 1.2, 0.5, "any")])
    refused = of(records, 2, Phase.INJECT)
    assert refused.fired is False
    assert "using every node" in refused.detail
    assert [record.phase for record in records if record.fault == 2] == [Phase.INJECT]


def test_a_queued_kill_all_waits_until_all_nodes_are_running_again() -> None:
    """Both are due when everybody is there; the second finds them free before they have started again."""

    class Slow(FakeSystem):
        async def kill(self, names: Sequence[str]) -> None:
            found.append({node.process for node in self.members.values()})
            await super().kill(names)

        async def launch(self, names: Sequence[str]) -> None:
            for name in names:
                asyncio.get_running_loop().call_later(1.0, setattr, self.members[name], "process", "running")

    found = list[set[str]]()
    tormented([fault(number, "kill-all", 1.0, 0.5, "all") for number in (1, 2)], Slow(3, 1))
    assert found == [{"running"}, {"running"}]


def test_a_refused_membership_change_is_recorded_and_its_partial_work_is_undone() -> None:
    system = FakeSystem(3, 1)
    faults = [fault(1, "kill-all", 1.0, 20.0, "all"), fault(2, "add", 1.5, 1.0)]
    records, system = tormented(faults, system)
    refused = of(records, 2, Phase.INJECT)
    assert refused.fired is False
    assert "no leader" in refused.detail
    assert len(system.nodes) == 3
    assert {node.process for node in system.members.values()} == {"running"}


def test_repeating_a_planned_fault_with_the_same_seed_hits_the_same_nodes() -> None:
    faults = [fault(7, "partition-halves", 1.0, 1.0, "any", "any")]
    (first, *_), _ = tormented(faults)
    (again, *_), _ = tormented(faults, FakeSystem(5, 1))
    assert first.nodes == again.nodes
    assert first.links == again.links


def test_a_fault_avoids_nodes_that_are_leaving() -> None:
    pause = Fault(number=1, kind="pause", start_s=1, duration_s=1, targets=("follower", "follower"))
    records, _ = tormented([pause], leaving=["n2", "n3", "n4"])
    assert {node for record in records for node in record.nodes} == {"n1", "n5"}


@pytest.mark.parametrize(("kind", "target"), [("purge", "all"), ("split-change", "all"), ("remove", "follower")])
def test_faults_hit_a_node_again_after_its_removal_has_failed(kind: str, target: str, monkeypatch) -> None:
    monkeypatch.setattr(FakeMembers, "remove", AsyncMock(side_effect=Refused("another change is under way")))
    records, system = tormented([fault(1, kind, 1, 3, target, delay_s=0.1), fault(2, "partition-ring", 30, 1, "all")])
    (probe,) = (record for record in records if (record.fault, record.phase) == (2, Phase.PROBE))
    assert (set(probe.nodes), probe.fired) == (set(system.nodes), True)
