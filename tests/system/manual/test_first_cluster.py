"""The first tutorial and the guide to HTTP work as printed: each command succeeds, and says what the page shows."""

import shutil

import pytest

from tests.system.tutorial_reader import Reader

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("curl") is None, reason="no curl on PATH"),
    pytest.mark.real_starts,
]


@pytest.mark.parametrize("page", ["first-cluster.md", "http-guide.md"])
def test_the_first_cluster_tutorial_and_the_http_guide_work_as_printed(tmp_path, page):
    with Reader(f"dkv/docs/{page}", tmp_path) as reader:
        assert not reader.has_unsaved_code
        for step in reader.steps:
            reader.follow(step)
