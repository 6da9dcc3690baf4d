"""The CPU's model, as a run records it."""

import pytest
from dkv_harness.cluster.processes import builds
from dkv_harness.results import recording
from dkv_harness.runtime import cpu_model

X86 = "processor\t: 0\ncpu family\t: 25\nmodel\t\t: 1\nmodel name\t: AMD  EPYC 7763\n\nprocessor\t: 1\nmodel\t\t: 2\n"
ARM = "processor\t: 0\nCPU implementer\t: 0x41\nCPU part\t: 0xd49\n"


@pytest.mark.parametrize(
    ("text", "model"), [(X86, "AMD EPYC 7763 (family 25, model 1)"), (ARM, "implementer 0x41, part 0xd49"), ("", "")]
)
def test_the_model_is_that_of_the_first_processor(text, model):
    assert cpu_model.in_cpuinfo(text) == model


def test_a_run_records_the_model_and_can_continue_a_run_that_did_not(monkeypatch):
    monkeypatch.setattr(cpu_model, "of_this_machine", lambda: "Xeon")
    new = builds.part(["dkv-harness"])
    assert recording.Recording("run", new, (), ()).cpu_model == "Xeon"
    old = new | {"host": {name: value for name, value in new["host"].items() if value != "Xeon"}}
    recording.check_same(old, new)
