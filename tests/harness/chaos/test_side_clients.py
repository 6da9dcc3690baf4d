"""How a run drives its side clients, on the fake system in virtual time."""

from unittest.mock import Mock, patch

from dkv_harness.history.records import Check, Validity
from dkv_harness.workloads.side_client import SideClient

from tests.harness.chaos.runs import executed, planned


class Violated(SideClient):
    def online_checks(self):
        return [Check(name="own check", validity=Validity.INVALID)]


def run_with(side_client, path):
    spy = Mock(wraps=side_client)
    with patch("dkv_harness.chaos.run.side_clients", return_value=[spy]):
        verdict = executed(path, planned(1, "", duration_s=3.0, rate=20))
    return verdict, [name for name, _, _ in spy.method_calls if name != "online_checks"]


def test_a_complete_run_calls_all_hooks_of_an_auxiliary_client_in_order(tmp_path):
    _, steps = run_with(SideClient(), tmp_path)
    assert steps == ["prepare", "run", "after_reads", "finish", "assumptions", "stop", "checks", "exercised"]


def test_a_violation_skips_the_final_hooks_of_an_auxiliary_client(tmp_path):
    verdict, steps = run_with(Violated(), tmp_path)
    assert verdict.sentence.startswith("own check")
    assert steps == ["prepare", "run", "stop", "checks", "exercised"]
