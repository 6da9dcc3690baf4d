"""The tutorial on testing a service works as it is printed."""

import pytest

from tests.system.tutorial_reader import Reader

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]


def test_the_tutorial_on_testing_a_service_works_as_printed_and_its_faults_take_effect(tmp_path):
    reader = Reader("harness/docs/own-service.md", tmp_path)
    assert not reader.has_unsaved_code
    cut, lost_reply = reader.steps
    for step in (cut, lost_reply):
        assert "DID NOT FIRE" not in reader.follow(step)
