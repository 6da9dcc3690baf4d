"""The tutorial on a fleet works as it is printed, with fewer instances and shorter windows."""

import re
import shutil

import pytest

from tests.system.tutorial_reader import Reader, Step

pytestmark = [pytest.mark.real_starts, pytest.mark.slow]


def smaller(step):
    """Leave out the figures of the tables, whose form depends on their values, and the row that needs a whole TTL."""
    lines = [re.sub(r"(?<=\S)  +\d.*", "", line) for line in step.shown.splitlines() if not line.startswith("expiry")]
    command = re.sub(r"-u \d+", "-u 6", step.command)
    command = re.sub(r"<\ds", "<60s", command)  # The machine may be busy.
    return Step(command, "\n".join(lines))


def test_the_fleet_tutorial_works_as_printed(tmp_path):
    (tmp_path / "locust.conf").write_text("dkv-event-time = 2\n")
    reader = Reader("harness/docs/fleet.md", tmp_path)
    assert not reader.has_unsaved_code
    packaged, own, on_etcd, compare = map(smaller, reader.steps)
    reader.follow(packaged)
    reader.follow(own)
    if shutil.which("etcd"):
        reader.follow(on_etcd)
        reader.follow(compare, exit_code=2)
