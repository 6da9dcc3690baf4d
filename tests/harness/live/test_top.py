"""``top`` as a person and as a program use it, on fake nodes."""

import os
import pty
import select
import subprocess
import time

import pytest

from dkv.errors import VerbExit
from tests.harness.command import VERB_S, Harness


@pytest.mark.slow
def test_top_runs_until_q_is_pressed_unless_the_once_flag_is_given(harness: Harness) -> None:
    assert harness.run("top", "--once").code == 1
    harness.up("3")
    assert harness.run("top").code == VerbExit.USAGE
    frame = harness.run("top", "--once").out.splitlines()
    assert frame[0].startswith("HEALTHY · leader n1 · term 1 · can lose 1 more of 3")
    assert [line.split()[:3] for line in frame if line.startswith("n2")] == [["n2", "running", "follower"]]
    dashboard = harness.run("-o", "json", "top", "--once").last
    assert [card["name"] for card in dashboard["cards"]] == ["n1", "n2", "n3"]
    assert on_a_terminal(harness, "top", until=b"can lose 1 more of 3", then=b"q") == 0


def on_a_terminal(harness: Harness, *arguments: str, until: bytes, then: bytes) -> int:
    """Type ``then`` when ``until`` was drawn; the exit code."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen(harness.command(*arguments), stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    give_up, drawn, typed = time.monotonic() + VERB_S, b"", False
    try:
        while process.poll() is None and time.monotonic() < give_up:
            if select.select([ours], [], [], 0.1)[0]:
                try:
                    drawn += os.read(ours, 65536)
                except OSError:  # the other side has closed
                    continue
            if until in drawn and not typed:
                os.write(ours, then)
                typed = True
        assert typed, drawn.decode(errors="replace")[-2000:]
        return process.wait(timeout=1.0)
    finally:
        process.kill()
        os.close(ours)
