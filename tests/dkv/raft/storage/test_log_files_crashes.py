"""A crash is no damage, and damage after a crash is harmless or found: seeded lives of a log beside a dumb twin."""

from tests.sim import crashes

SEEDS = range(60)
EXERCISED = {
    "commits",
    "crashes within an operation",
    "full disks",
    "power losses",
    "starts with a commit that had not returned",
}


def test_a_restart_after_a_crash_recovers_the_last_commit_or_the_commit_in_flight():
    assert set(crashes.run(SEEDS, damages=False)) == EXERCISED


def test_a_single_corruption_after_a_crash_is_harmless_or_detected():
    damages = {"damages found", "harmless damages", "repairs", "foreign files", "swapped directories"}
    assert set(crashes.run(SEEDS, damages=True)) == EXERCISED | damages
