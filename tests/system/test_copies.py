"""A node may come back elsewhere, but two that run on copies of one data directory must not take turns as it."""

import shutil
from pathlib import Path

import pytest

from tests.system.processes import Start, cluster, eventually

pytestmark = pytest.mark.slow


def test_only_one_of_two_copies_is_a_member(start: Start, tmp_path: Path) -> None:
    n3 = cluster(start, 3)[-1]
    n3.end()
    shutil.copytree(tmp_path / "n3", tmp_path / "copy")
    n3 = start("n3")
    eventually(lambda: n3.ask("GET", "/readyz").status, 200)
    copy = start("n3", "--data-dir", str(tmp_path / "copy"))
    eventually(lambda: "silent in gossip" in copy.output(), True)  # Both write into this log.
    eventually(lambda: sorted(each.ask("GET", "/readyz").status for each in (n3, copy)), [200, 503])
