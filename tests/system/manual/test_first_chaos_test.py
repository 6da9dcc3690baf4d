"""The tutorial of chaos tests works as it is printed: its tests are green, red, and green after its fix."""

import re

import pytest

from tests.system.tutorial_reader import ROOT, Reader

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

PAGE = "harness/docs/first-chaos-test.md"


def test_the_chaos_test_tutorial_works_as_printed(tmp_path):
    reader = Reader(PAGE, tmp_path)
    assert not reader.has_unsaved_code
    random_faults, report, red, fixed = reader.steps
    reader.follow(random_faults)
    reader.follow(report)
    reader.follow(red, exit_code=1)

    [(wrong, right)] = re.findall(r"```diff\n-(.*)\n\+(.*)\n```", (ROOT / PAGE).read_text())
    (tmp_path / "shop.py").write_text(reader.files["shop.py"].replace(wrong, right))
    reader.follow(fixed)
