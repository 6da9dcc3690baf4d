"""What follows from the records of the workloads."""

import pytest
from click.testing import CliRunner
from dkv_harness.checker import counts, pipelines, watches
from dkv_harness.cli.chaos import chaos
from dkv_harness.faults.catalog import KINDS
from dkv_harness.faults.plan.drawing import draw
from dkv_harness.faults.plan.plan import digest, to_json
from dkv_harness.faults.plan.workloads import COUNT, PIPELINE, WATCH, WORKLOADS

RELEASED_PLANS = {
    "register": "11adfe2a",
    "write": "00b78a15",
    "txn": "cf13d2cf",
    "store": "d6641420",
    "bank": "7b179a7f",
    "list-append": "5080f54e",
    "watch": "509586ed",
    "pipeline": "5a44f462",
    "client": "14129dc1",
    "lock": "5692b542",
    "append": "38c0ad33",
    "set": "0a5e3094",
    "counter": "226b1193",
    "incr": "f40070b0",
    "count": "b9945931",
}


@pytest.mark.parametrize(("workload", "released"), RELEASED_PLANS.items())
def test_a_seed_still_draws_the_same_plan_as_in_the_released_version(workload: str, released: str) -> None:
    kinds = ("pause", "isolate-follower", "kill")
    plan, _ = draw(seed=7, duration_s=50, nodes=3, kinds=kinds, workload=workload, clients=4, rate=5)
    assert digest(to_json(plan)).startswith(released)


def test_workload_definitions_use_the_names_of_their_checks() -> None:
    assert (COUNT.check, PIPELINE.check, WATCH.check) == (counts.NAME, pipelines.NAME, watches.NAME)


def test_the_chaos_help_lists_every_option_workload_and_fault() -> None:
    words = CliRunner().invoke(chaos, ["--help"]).output.replace(",", " ").split()
    assert {*WORKLOADS, *KINDS, *(option.opts[0] for option in chaos.params)} - set(words) == set()
