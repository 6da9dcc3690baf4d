"""The plans of dkv 0.13 ask for a liveness check that only episodes make now."""

from dkv_harness.faults.fault import UNTIL_SERVED, Fault
from msgspec.structs import replace

from tests.harness.chaos.runs import executed, planned


def test_a_plan_whose_fault_lasts_until_served_still_replays(tmp_path):
    plan, operations = planned(1, "", duration_s=5.0, rate=20)
    fault = Fault(
        number=1, kind="kill", start_s=0.5, duration_s=2.5, targets=("leader",), parameters={UNTIL_SERVED: True}
    )
    verdict = executed(tmp_path, (replace(plan, faults=(fault,)), operations))
    assert verdict.validity == "valid", verdict.sentence
