"""The README's test passes in the reader's own folder, by the command that the README gives."""

import re

import pytest

from tests.system.tutorial_reader import ROOT, Reader

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]


def test_the_readmes_example_of_a_join_and_a_crash_passes(tmp_path):
    reader = Reader("README.md", tmp_path)
    (command,) = re.findall(r"run `(pytest \S+)`", (ROOT / "README.md").read_text())
    done = reader.run(command)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout
