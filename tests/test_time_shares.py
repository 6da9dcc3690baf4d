"""The table of the folders' shares of the suite's time."""

from tests import time_shares


def test_deep_folders_count_towards_their_ancestor_and_small_ones_share_a_row():
    durations_s = [
        ("tests/sim/test_raft.py::test_a[x/y]", 250),
        ("tests/dkv/client/test_a.py::test_a", 440),
        ("tests/dkv/client/deep/test_a.py::test_a", 300),
        ("tests/test_house.py::test_a", 6),
        ("tests/zoo/test_zoo.py::test_a", 4),
    ]
    assert time_shares.lines(durations_s) == [
        "folder            seconds  share",
        "tests/dkv/client      740    74%",
        "tests/sim             250    25%",
        "all others             10     1%",
    ]
