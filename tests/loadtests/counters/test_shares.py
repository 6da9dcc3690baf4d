"""The share of each node in a run."""

from dkv_harness.load.counters.shares import Shares


def test_the_master_shows_each_nodes_share_of_requests_overall_and_over_time() -> None:
    master, worker = Shares(), Shares()
    for second in range(10):
        worker.answered("a", second)
        worker.answered("a" if second < 5 else "b", second + 0.5)
        master.add(worker.take())
    assert worker.lines("abc") == []
    assert [line.split() for line in master.lines("ac")[1:]] == [
        ["a", "15", "75.0%", "100.0%", "50.0%"],
        ["b", "5", "25.0%", "0.0%", "50.0%"],
        ["c", "0", "0.0%", "0.0%", "0.0%"],
    ]
