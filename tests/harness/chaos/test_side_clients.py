"""How a run drives its side clients, on the fake system in virtual time."""

from unittest.mock import Mock, patch

import pytest
from dkv_harness.history.records import Check, Validity
from dkv_harness.report import files
from dkv_harness.workloads.side_client import SideClient

from dkv.client import Client
from tests.harness.chaos.runs import executed, planned


class Violated(SideClient):
    def online_checks(self):
        return [Check(name="own check", validity=Validity.INVALID)]


def run_with(side_client, path, **options):
    spy = Mock(wraps=side_client)
    with patch("dkv_harness.chaos.run.side_clients", return_value=[spy]):
        verdict = executed(path, planned(1, "", duration_s=3.0, rate=20), **options)
    return verdict, [name for name, _, _ in spy.method_calls if name != "online_checks"]


def test_a_complete_run_calls_all_hooks_of_an_auxiliary_client_in_order(tmp_path):
    _, steps = run_with(SideClient(), tmp_path)
    assert steps == [
        "prepare",
        "run",
        "after_load",
        "after_reads",
        "finish",
        "assumptions",
        "stop",
        "checks",
        "exercised",
    ]


def test_a_violation_skips_the_final_hooks_of_an_auxiliary_client(tmp_path):
    verdict, steps = run_with(Violated(), tmp_path)
    assert verdict.sentence.startswith("own check")
    assert steps == ["prepare", "run", "stop", "checks", "exercised"]


def test_the_hook_after_the_load_precedes_the_check_of_progress_and_knows_the_time_left(tmp_path):
    seen = []

    class Waiting(SideClient):
        async def after_load(self, context):
            seen.append((context.left_s(), {event.key for event in context.events}))

    run_with(Waiting(), tmp_path, within_s=100)
    ((left_s, keys),) = seen
    assert 90 < left_s <= 97
    assert "healed" not in keys


class BrokenClient(Client):
    def __init__(self):
        pass

    def get(self):
        raise KeyError("lost")


class Calling(SideClient):
    def __init__(self, call):
        self._call = call

    async def run(self, context):
        self._call()


def test_a_foreign_error_of_a_client_is_a_violation_with_a_report(tmp_path):
    verdict, _ = run_with(Calling(BrokenClient().get), tmp_path)
    assert verdict.validity is Validity.INVALID
    assert verdict.sentence.startswith("client results: BrokenClient.get raised KeyError('lost')")
    files.write(tmp_path)
    assert 'raise KeyError("lost")' in (tmp_path / files.TEXT).read_text("utf-8")


def test_any_other_error_gives_no_verdict(tmp_path):
    with pytest.RaisesGroup(KeyError, flatten_subgroups=True):
        run_with(Calling({}.popitem), tmp_path)
