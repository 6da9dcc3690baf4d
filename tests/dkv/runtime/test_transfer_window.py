"""The window of a bulk transfer follows the link's throughput, whatever its latency."""

import pytest

from dkv.cli.importer import WINDOW_BYTES_MIN
from dkv.raft.options import Options
from dkv.runtime.transfer_window import QUEUE_S, TransferWindow

LEAST = 8_000
MOST = 4_000_000
SLOW = 125_000
FAST = 1e9


def transfer(window: TransferWindow, latency_s: float, bytes_per_s: float) -> list[int]:
    sizes = []
    for _ in range(40):
        window.record(window.size, latency_s + window.size / bytes_per_s)
        sizes.append(window.size)
    return sizes


@pytest.mark.parametrize("latency_s", [0.0, 0.4, 3.0])
def test_a_fast_link_reaches_the_maximum_transfer_window_within_ten_rounds(latency_s):
    assert transfer(TransferWindow(LEAST, MOST), latency_s, FAST)[9] == MOST


@pytest.mark.parametrize("latency_s", [0.0, 0.4])
def test_queueing_delay_on_a_slow_link_stays_below_twice_the_target(latency_s):
    assert QUEUE_S <= max(transfer(TransferWindow(LEAST, MOST), latency_s, SLOW)) / SLOW < 2 * QUEUE_S


@pytest.mark.parametrize("followers", [2, 4])
def test_an_imports_queueing_delay_on_a_slow_link_stays_below_the_election_timeout(followers):
    bytes_per_s = SLOW / followers
    sizes = transfer(TransferWindow(WINDOW_BYTES_MIN, MOST), 0.01, bytes_per_s)
    assert max(sizes) / bytes_per_s < Options().election_timeout_min_s


def test_the_window_shrinks_immediately_when_bandwidth_drops():
    window = TransferWindow(LEAST, MOST)
    transfer(window, 0.01, FAST)
    assert transfer(window, 0.01, SLOW)[0] / SLOW < 2 * QUEUE_S


def test_the_window_recovers_when_only_the_latency_has_risen():
    window = TransferWindow(LEAST, MOST)
    transfer(window, 0.01, FAST)
    assert transfer(window, 1.0, FAST)[-1] == MOST


def test_concurrent_requests_double_the_transfer_window_only_once():
    window = TransferWindow(LEAST, MOST)
    for _ in range(4):
        window.record(LEAST, 0.01)
    assert window.size == 2 * LEAST
