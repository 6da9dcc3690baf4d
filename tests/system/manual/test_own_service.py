"""The tutorial on testing a service works as it is printed, and so does the README's short form of it."""

import re

import pytest

from tests.system.tutorial_reader import ROOT, Reader

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]


def test_the_tutorial_on_testing_a_service_works_as_printed_and_its_faults_take_effect(tmp_path):
    reader = Reader("harness/docs/own-service.md", tmp_path)
    assert not reader.has_unsaved_code
    cut, lost_reply = reader.steps
    for step in (cut, lost_reply):
        assert "DID NOT FIRE" not in reader.follow(step)


def test_the_readmes_application_fault_example_passes(tmp_path):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (example,) = [block for block in blocks if "cluster.application(" in block]
    (tmp_path / "test_example.py").write_text(example)
    told = Reader("README.md", tmp_path).typed("pytest -q -p no:asyncio test_example.py")
    assert "1 passed in" in told
