"""What finds the bugs of other systems: steady faults, copies compared at rest, lost writes counted."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest
from dkv_harness.experiment import exactly_once
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.history.events import Event, EventType

from tests.harness.chaos.runs import executed, planned


@pytest.mark.parametrize(
    ("of_n2", "validity", "told"),
    [
        ([None, "revision 8", "revision 9"], "valid", "nothing wrong"),
        (["revision 8"], "invalid", "different data: n2 has revision 8; n1, n3 have revision 9"),
        ([None], "unknown", "no digest came from n2"),
    ],
)
@pytest.mark.slow
def test_replica_digests_are_compared_at_the_end_of_a_run(
    of_n2: list[str | None], validity: str, told: str, tmp_path: Path
) -> None:
    answers = iter(of_n2)

    async def digests() -> Mapping[str, str | None]:
        return {"n1": "revision 9", "n2": next(answers, of_n2[-1]), "n3": "revision 9"}

    verdict = executed(
        tmp_path, planned(1, "", duration_s=3), target=lambda fake: replace(fake.target(), digests=digests)
    )
    assert verdict.validity == validity
    assert told in verdict.sentence


def test_the_lost_write_message_gives_the_number_of_lost_writes_and_the_leader_change() -> None:
    def done(f: str, value: object, time_s: float, node: str) -> Event:
        return Event(process=0, type=EventType.OK, f=f, key="k", value=value, time_s=time_s, node=node)

    events = [done("add", value, time_s, "n1") for time_s, value in enumerate("abcd")]
    finals = [done("read", ["a"], 9, "n2"), done("read", ["a", "b"], 9, "n3")]
    assert exactly_once.presence(events, finals, "set", [("n1", 0), ("n3", 2.5)]).sentence.startswith(
        "2 of 4 acknowledged writes were lost, acknowledged by n1 from 2.0 s to 3.0 s; n3 took over from n1 at 2.5 s; "
    )


def test_a_plan_with_periodic_faults_can_leave_out_cas_operations() -> None:
    plan, operations = draw(
        seed=1,
        duration_s=10,
        nodes=3,
        kinds=["kill-follower"],
        workload="register",
        clients=2,
        rate=50,
        every_s=1,
        without=["cas"],
    )
    assert [fault.start_s for fault in plan.faults] == [second + 0.5 for second in range(8)]
    assert all(fault.duration_s <= 0.5 and fault.targets == ("follower",) for fault in plan.faults)
    assert {operation.f for operation in operations} == {"read", "write", "delete"}


@pytest.mark.parametrize(("every_s", "is_kept"), [(5.0, True), (0.1, False)])
@pytest.mark.slow
def test_the_next_periodic_fault_waits_until_the_cluster_has_recovered(
    every_s: float, is_kept: bool, tmp_path: Path
) -> None:
    pair = draw(
        seed=1, duration_s=15, nodes=3, kinds=["kill-leader"], workload="write", clients=2, rate=10, every_s=every_s
    )
    verdict = executed(tmp_path, pair)
    held = {assumption.name: assumption.held for assumption in verdict.assumptions}
    assert (verdict.validity, held["faults fired"], held["pace kept"]) == ("valid", True, is_kept)
    phases = [json.loads(line)["phase"] for line in (tmp_path / "faults.jsonl").read_text().splitlines()]
    assert phases == ["inject", "probe", "heal"] * max(3, len(phases) // 3)
