"""The page on the history of keys works as it is printed."""

import pytest

from tests.system.tutorial_reader import Reader

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]


def test_the_page_on_history_works_as_printed(tmp_path):
    with Reader("dkv/docs/history.md", tmp_path) as reader:
        reader.follow(reader.steps[0]._replace(command="dkv-harness up 1 -d", shown=""))
        for step in reader.steps:
            reader.follow(step)
