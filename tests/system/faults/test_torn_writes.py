"""``torn-write`` leaves torn records in the journals of real nodes, without FUSE, and counts them."""

import pytest
from dkv_harness.chaos.coverage import TEAR, covered_by
from dkv_harness.chaos.execution import Setting, execute
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.systems.supervised.dkv import DkvSystem
from msgspec.structs import replace

from tests.harness.experiment.planned_faults import fault

pytestmark = pytest.mark.slow


def test_at_least_a_quarter_of_torn_write_faults_leave_a_torn_record_in_the_journal(tmp_path, monkeypatch):
    kill = DkvSystem.kill
    are_torn = []

    async def kill_and_examine(system, names):
        await kill(system, names)
        for name in names:
            journal = (system.run_dir.data(name) / "journal").read_bytes()
            half = len(journal) // 2  # A whole record is the same in both halves.
            are_torn.append(journal[:half] != journal[half:])

    monkeypatch.setattr(DkvSystem, "kill", kill_and_examine)
    plan, operations = draw(seed=1, duration_s=3, nodes=3, kinds=(), workload="register", clients=3, rate=50)
    plan = replace(plan, faults=(fault(1, "torn-write", 2, 0.5, "all", volatile_s=0.1, torn=True),))
    verdict = execute(
        (plan, operations), tmp_path, Setting(kernel=None, network="hook", as_json=True, cluster=ClusterSpec())
    )
    assert verdict.validity == "valid", verdict.sentence
    assert 4 * sum(are_torn) >= len(are_torn) == 3
    assert covered_by(verdict).states[TEAR] > 0
