"""Which node counts as slow, when it hands over, and when it stays."""

import msgspec
import pytest

from dkv.leadership.slowness import (
    TOLERATED_S,
    TRANSFER_INTERVAL_S,
    Cause,
    Chosen,
    Delays,
    Report,
    Samples,
    SlownessDetector,
    SlowTransfer,
    compare,
    cpu_wait_s,
    neighbours,
)
from dkv.placement.flapping import HOLD_S
from dkv.raft.flush_times import COMMIT_S_MAX, KEPT_S, SLOW_FOR_S, FlushTimes

VOTERS = ("a", "b", "c")


def delays(flush_ms=1, cpu_ms=0, **trips_ms):
    return Delays(flush_ms / 1000, cpu_ms / 1000, {node: trips_ms.get(node, 0.3) / 1000 for node in VOTERS})


QUICK = delays()


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ({"a": QUICK, "b": QUICK, "c": QUICK}, None),
        ({"a": delays(9), "b": delays(0.1), "c": delays(0.1)}, None),
        ({"a": delays(200), "b": QUICK, "c": delays(1, 2)}, (Cause.DISK, "b")),
        ({"a": delays(1, 40), "b": QUICK, "c": QUICK}, (Cause.CPU, "b")),
        ({"a": delays(b=200, c=200), "b": delays(a=200), "c": delays(a=200)}, (Cause.NETWORK, "b")),
        ({"a": delays(b=200), "b": delays(a=200), "c": QUICK}, None),
        ({"a": delays(200), "b": delays(180), "c": delays(190)}, None),
        ({"a": delays(200), "b": delays(200), "c": QUICK}, None),
        ({"a": delays(200)}, None),
        ({"a": delays(200), "c": QUICK}, (Cause.DISK, "c")),
        ({"a": Delays(0.2), "b": QUICK, "c": QUICK}, None),
    ],
    ids=[
        *("healthy", "a few milliseconds", "disk", "processor", "far site", "one slow link", "all disks"),
        *("no quick majority", "older versions", "one older version", "cut off"),
    ],
)
def test_slowness_and_its_cause_are_found_by_comparison_with_the_fastest_peer(nodes, expected):
    found = compare("a", VOTERS, VOTERS, nodes)
    assert (found and (found.cause, found.peer)) == expected


def test_a_busy_event_loop_is_not_mistaken_for_a_slow_network_or_cpu_starvation():
    busy = Samples([0.001], [cpu_wait_s(0.05, 0.09, 0.15)], [0.05], {"b": [0.08, 0.06], "c": [0.07, 0.09]})
    assert compare("a", VOTERS, VOTERS, {"a": busy.typical(), "b": QUICK, "c": QUICK}) is None


class Node:
    """Node a, with quick peers."""

    def __init__(self):
        self.now, self.detector, self.can_lead = 0.0, SlownessDetector("a", 0.0), True
        self.is_loaded = False

    def lead(self, seconds, flush_s=0.001, wait_s=0.0, caught_up=("b", "c")):
        """Return the times at which it tries to hand over."""
        tries = []
        for _ in range(round(seconds * 10)):
            self.follow(flush_s, wait_s)
            if self.detector.successor(1, VOTERS, caught_up, self.now):
                tries.append(round(self.now, 1))
        return tries

    def follow(self, flush_s=0.001, wait_s=0.0):
        self.now += 0.1
        for peer in "bc":
            self.detector.receive(peer, Report(QUICK, self.can_lead, False), self.now)
        samples = Samples([flush_s], [wait_s], [], {"b": [0.0003], "c": [0.0003]})
        self.detector.observe(samples, VOTERS, self.now, is_loaded=self.is_loaded)


def test_a_leader_under_heavy_load_hands_over_only_if_it_stays_slow():
    node = Node()
    node.is_loaded = True
    for _ in range(20):
        assert node.lead(4, flush_s=0.09) == node.lead(0.3) == []
    assert node.lead(6, flush_s=0.09)


def test_short_stalls_cause_no_handover_and_handover_attempts_are_spaced_out():
    node = Node()
    for _ in range(20):
        assert node.lead(0.4, flush_s=0.2) == node.lead(0.3) == []
    first, second = node.lead(TRANSFER_INTERVAL_S + 2, flush_s=0.2)
    assert second - first >= TRANSFER_INTERVAL_S


def test_a_slow_leader_hands_over_only_to_a_peer_that_can_lead_and_has_caught_up():
    node = Node()
    assert node.lead(2, flush_s=0.2, caught_up=()) == []
    node.can_lead = False
    assert node.lead(2, flush_s=0.2) == []
    assert node.detector.slowness.describe("b") == "a flush takes 200 ms, and 1.0 ms at b"


def test_a_slow_leader_stays_if_the_previous_handover_did_not_help_unless_it_gets_even_slower():
    node = Node()
    node.detector.receive("b", SlowTransfer(Cause.CPU), node.now)
    assert node.lead(60, wait_s=0.04) == node.lead(5) == node.lead(60, wait_s=0.04) == []
    assert node.lead(1, wait_s=0.2)


def test_a_slow_node_chosen_by_an_operator_stays_leader_for_a_while():
    node = Node()
    for _ in range(10):
        node.follow(flush_s=0.2)
    node.detector.receive("b", Chosen(), node.now)
    assert node.lead(TOLERATED_S - 1, flush_s=0.2) == []
    assert node.lead(2, flush_s=0.2)


def test_an_operator_chosen_leader_that_becomes_slow_later_hands_over():
    node = Node()
    node.detector.receive("b", Chosen(), node.now)
    assert node.lead(1, flush_s=0.2)


def test_a_node_is_avoided_as_leader_for_twice_as_long_when_it_becomes_slow_a_second_time():
    node = Node()
    for avoided_s in (HOLD_S, 2 * HOLD_S):
        assert node.lead(1, flush_s=0.2)
        node.lead(avoided_s - 2)
        assert node.detector.slowness is None
        assert node.detector.is_avoided(node.now)
        node.lead(2)
        assert not node.detector.is_avoided(node.now)


@pytest.mark.parametrize(
    ("durations_ms", "is_slow"),
    [
        ([1] * 9, False),
        ([1, 40, 40], False),
        ([40, 1, 40, 40], True),
        ([40] * 9 + [1] * 3, False),
        ([150, 1], True),
        ([2] * 5, True),
        ([2, 2, 0.3, 2, 2], False),
    ],
)
def test_a_disk_counts_as_slow_if_commits_are_consistently_slow_or_one_takes_very_long(durations_ms, is_slow):
    times = FlushTimes()
    for duration_ms in durations_ms:
        times.record(duration_ms / 1000, 0.0)
    assert times.is_slow(SLOW_FOR_S / 2) == is_slow
    assert times.recent_s(1.0)[-1] == durations_ms[-1] / 1000
    assert times.recent_s(KEPT_S + 1) == []


@pytest.mark.parametrize(
    ("duration_s", "now", "outlier_s"),
    [(0.9, 0.0, 0.9), (0.9, SLOW_FOR_S - 0.01, 0.9), (0.9, SLOW_FOR_S, 0.0), (COMMIT_S_MAX, 0.0, 0.0)],
)
def test_a_very_long_commit_is_reported_for_a_limited_time(duration_s, now, outlier_s):
    times = FlushTimes()
    times.record(duration_s, 0.0)
    times.record(0.001, 0.0)
    assert times.outlier_s(now) == outlier_s


def commit_for(seconds, times, now, disk_s, loop_share=0.9):
    """Commit as ``Host`` does, where a thread loses 30 ms to the event loop. Return each commit's time on the loop."""
    on_loop_s, until = [], now + seconds
    while now < until:
        in_thread = times.is_slow(now) and not times.is_check_due(now)
        duration_s = disk_s + 0.03 * in_thread
        now += duration_s
        times.record(duration_s, now, loop_share * duration_s * in_thread)
        on_loop_s.append(0 if in_thread else duration_s)
    return on_loop_s


@pytest.mark.parametrize("stall_ms", [[20, 20, 20], [120], [900]])
def test_a_busy_event_loop_is_not_blamed_on_a_disk_that_has_stalled_once(stall_ms):
    times = FlushTimes()
    for duration_ms in stall_ms:
        times.record(duration_ms / 1000, 0.0)
    for second in range(20):
        commit_for(1, times, second, disk_s=0.001)
        assert max(times.recent_s(second + 1)) == 0.001


@pytest.mark.parametrize("disk_s", [0.02, 0.2, 2.0])
@pytest.mark.parametrize(("loop_share", "blocked_share_max"), [(0.9, 0.1), (0.3, 0.0)])
def test_rechecking_a_slow_disk_rarely_blocks_the_event_loop(disk_s, loop_share, blocked_share_max):
    times = FlushTimes()
    for _ in range(3):
        times.record(disk_s, 0.0)
    assert sum(commit_for(100, times, 0.0, disk_s, loop_share)) <= 100 * blocked_share_max
    assert min(times.recent_s(100)) >= disk_s


def inquiries(own, peers, *, leads):
    """The inquiries of node a in 20 s, and the cause of its slowness at the end. Peers report when asked."""
    detector, made = SlownessDetector("a", 0.0), []
    samples = Samples([own.flush_s], [own.cpu_wait_s], [], {node: [own.round_trips_s[node]] for node in "bc"})
    for now in (step / 8 for step in range(160)):
        detector.observe(samples, VOTERS, now)
        if inquiry := detector.inquiry(samples, VOTERS, now, leads=leads):
            made.append(inquiry)
            for peer in "bc":
                detector.receive(peer, Report(peers, True, False), now)
    return len(made), sum(each.measures for each in made), detector.slowness and detector.slowness.cause


@pytest.mark.parametrize(
    ("own", "peers", "leads", "expected"),
    [
        pytest.param(QUICK, QUICK, True, (0, 0, None), id="healthy"),
        pytest.param(delays(1, 30), delays(1, 30), False, (2, 0, None), id="a follower on a loaded machine"),
        pytest.param(delays(1, 30), delays(1, 30), True, (20, 0, None), id="a leader on a loaded machine"),
        pytest.param(delays(b=80, c=80), delays(a=80, b=80, c=80), False, (2, 1, None), id="distant sites"),
        pytest.param(delays(b=80), QUICK, False, (1, 1, None), id="one link that has become slow"),
        pytest.param(delays(200), QUICK, False, (21, 0, Cause.DISK), id="a slow disk"),
        pytest.param(delays(b=80, c=80), QUICK, True, (21, 21, Cause.NETWORK), id="slow links"),
    ],
)
def test_how_often_a_node_probes_peers_depends_on_the_role_and_the_measured_delays(own, peers, leads, expected):
    assert inquiries(own, peers, leads=leads) == expected


def test_a_follower_requests_latency_reports_only_from_the_next_few_voters_in_name_order():
    assert neighbours("f", "gfedcba") == ["g", "a", "b", "c"]
    assert neighbours("b", VOTERS) == ["c", "a"]


def test_delay_reports_are_wire_compatible_with_older_versions():
    fields = [("delays", Delays), ("can_lead", bool), ("asks", bool)]
    older = msgspec.defstruct("Older", fields, array_like=True, tag=1)
    received = msgspec.msgpack.decode(msgspec.msgpack.encode(Report(QUICK, True, True, False)), type=older)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(received), type=Report) == Report(QUICK, True, True, True)


@pytest.mark.parametrize(
    ("flush_s", "trip_s", "has_queue", "cause"),
    [(0.001, 0.2, False, Cause.NETWORK), (0.001, 0.2, True, None), (0.2, 0.001, True, Cause.DISK)],
)
def test_round_trips_delayed_by_the_leaders_own_send_queue_do_not_count_as_a_slow_network(
    flush_s, trip_s, has_queue, cause
):
    detector = SlownessDetector("a", 0.0)
    for tenth in range(20):
        detector.receive("b", Report(QUICK, can_lead=True, asks=False), tenth / 10)
        if has_queue:
            detector.note_own_queue(tenth / 10)
        detector.observe(Samples([flush_s], [0.0], [0.0], {"b": [trip_s], "c": [trip_s]}), VOTERS, tenth / 10)
    assert (detector.slowness and detector.slowness.cause) == cause
