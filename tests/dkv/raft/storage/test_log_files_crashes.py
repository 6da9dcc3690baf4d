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


def test_a_start_gives_the_last_commit_or_one_in_flight():
    assert set(crashes.run(SEEDS, damages=False)) == EXERCISED


def test_one_damage_is_harmless_or_found():
    damages = {"damages found", "harmless damages", "repairs", "foreign files", "swapped directories"}
    assert set(crashes.run(SEEDS, damages=True)) == EXERCISED | damages
