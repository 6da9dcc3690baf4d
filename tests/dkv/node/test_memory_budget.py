"""How a node divides its memory, and what its parts do at their shares."""

from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import astuple

from dkv.api.admission.limits import Limits
from dkv.kv.commands import VALUE_BYTES_MOST, Batch, Command, Op, encode_batch
from dkv.kv.history import HISTORY_BYTES_MAX, History, Place
from dkv.kv.state_machine import KeyValue
from dkv.node import memory_budget
from dkv.node.freed_memory import FreedMemory
from dkv.node.memory_budget import LOG_FRACTION_MIN, MIB, PROCESS_BYTES, divide, history_bytes_max
from dkv.node.memory_parts import MemoryParts
from dkv.raft.options import LOG_SHARE

GIB = 1024 * MIB


@pytest.mark.parametrize("memory_bytes", [GIB, 4 * GIB, 64 * GIB])
@pytest.mark.parametrize("fullness", [0, 0.5, 1])
def test_the_memory_budget_fits_in_memory_even_with_two_copies_of_the_keys(memory_bytes, fullness):
    keys_bytes = int(memory_bytes // 3 * fullness)
    budget = divide(memory_bytes // 3, keys_bytes, 10 * MIB)
    at_leader_bytes = sum(astuple(budget)) + keys_bytes + 10 * MIB + PROCESS_BYTES
    assert at_leader_bytes + keys_bytes // 3 <= memory_bytes
    at_follower_bytes = at_leader_bytes - budget.catch_up_bytes + keys_bytes + 10 * MIB
    assert at_follower_bytes <= memory_bytes


def test_a_node_with_much_memory_keeps_the_default_limits():
    budget = divide(8 * GIB, 6 * GIB, 60 * MIB)
    assert budget.log_fraction(6 * GIB) == LOG_SHARE
    assert budget.catch_up_bytes >= 6 * GIB
    assert not memory_budget.is_short(8 * GIB, 5 * GIB)
    assert memory_budget.is_short(GIB // 3, 200 * MIB)
    assert memory_budget.waiting_fraction(8 * GIB) == 1
    assert budget.history_bytes >= 16 * HISTORY_BYTES_MAX
    assert budget.bodies_bytes == Limits().in_flight_body_bytes_max


def test_the_smallest_memory_budget_still_has_space_for_the_largest_request():
    budget = divide(MIB, GIB, 0)
    assert min(astuple(budget)) >= 2 * Limits().body_bytes_max
    assert budget.log_fraction(GIB) == LOG_FRACTION_MIN


@pytest.mark.parametrize(("sizes", "limit"), [([10, 10], 32), ([64, 0, 2], 30), ([64, 2, 20], 15), ([9] * 16, 4)])
def test_busy_groups_get_the_history_budget_that_idle_groups_do_not_use(sizes, limit):
    assert history_bytes_max([size * MIB for size in sizes], 32 * MIB) == limit * MIB


def write(machine, keys, size_bytes=MIB):
    for key in keys:
        index = machine.applied_index + 1
        machine.apply(index, encode_batch(Batch(1, [Command(Op.SET, key, "v" * size_bytes, id=f"id {index}")])))


def replica_of(machine, catch_up_bytes=0):
    log = mock.Mock(size_bytes=1, memory_bytes=1)
    return mock.Mock(machine=machine, log=log, state=mock.Mock(catch_up_bytes=catch_up_bytes), voters=())


def parts_of(replicas, mirrors=()):
    local = {group: SimpleNamespace(replica=replica) for group, replica in enumerate(replicas)}
    routing = SimpleNamespace(local=local, home=local[0], mirrors=mirrors)
    requests = SimpleNamespace(bodies_bytes=int, replies_bytes=int)
    return MemoryParts(routing, MIB, requests, SimpleNamespace(now=count().__next__))


def test_trimming_the_change_history_to_save_memory_does_not_change_the_state_digest(monkeypatch):
    monkeypatch.setattr(memory_budget, "PART_BYTES_MIN", MIB)
    trimmed, mirror, whole = machines = [KeyValue() for _ in range(3)]
    for machine in machines:
        write(machine, "aaaa", VALUE_BYTES_MOST)
    parts = parts_of([replica_of(trimmed)], [SimpleNamespace(group=7, history=mirror.history)])
    parts.follow()
    assert trimmed.history.reaches(Place(0)), "no watch has had the time to read these changes"
    parts.follow()  # A second later.
    assert [machine.history.reaches(Place(0)) for machine in machines] == [False, False, True]
    assert trimmed.history.reaches(Place(3))
    for machine in (trimmed, whole):
        write(machine, "b", 1)
    assert trimmed.digest() == whole.digest()
    assert trimmed.ids_bytes == whole.ids_bytes > 0


def test_a_value_held_by_both_the_store_and_the_history_counts_once_towards_memory_use():
    machine = KeyValue()
    write(machine, "a" * 20 + "bcdefghijklmnopqrstu")
    mirror = History()
    for index in range(40):
        mirror.append(machine.history.excerpt(index, index + 1))
    parts = parts_of([replica_of(machine)], [SimpleNamespace(group=0, history=mirror)])
    assert (parts.used_bytes()["keys"] // MIB, parts.used_bytes()["history"] // MIB) == (21, 19)
    parts.follow()
    parts.follow()
    assert len(mirror) == len(machine.history) == 40


def test_an_overwritten_value_held_by_several_scans_counts_once_towards_memory_use():
    machine = KeyValue()
    write(machine, "abc")
    views = []
    for keys in ("a", "a", "bc"):
        views.append(machine.open_view())
        write(machine, keys)
    parts = parts_of([replica_of(machine)])
    assert parts.used_bytes()["scans"] // MIB == 4
    machine.close_view(views[1])
    assert parts.used_bytes()["scans"] // MIB == 3


@pytest.mark.parametrize(
    ("keys_bytes", "replies_bytes", "shares"),
    [(0, 0, [64, 576, 112, 112, 32]), (GIB // 3, 0, [117, 228, 32, 32, 32]), (0, 400 * MIB, [64, 276, 62, 62, 32])],
    ids=["empty", "full", "unsent replies"],
)
def test_a_node_with_one_gib_divides_its_memory_into_the_expected_shares(keys_bytes, replies_bytes, shares):
    assert [round(share / MIB) for share in astuple(divide(GIB // 3, keys_bytes, 0, replies_bytes))] == shares


def test_the_scan_holding_the_most_memory_is_dropped_when_scans_exceed_their_budget(monkeypatch):
    monkeypatch.setattr(memory_budget, "PART_BYTES_MIN", 4000)
    machines = [KeyValue() for _ in range(3)]
    views = []
    for machine, keys in zip(machines, ("a", "abc", "ab"), strict=True):
        write(machine, keys, 1000)
        views.append(machine.open_view())
        write(machine, keys, 1000)
    parts_of(map(replica_of, machines)).follow()
    assert [view.is_lost for view in views] == [False, True, False]


def test_a_raft_log_can_borrow_the_catch_up_memory_that_other_groups_leave_unused():
    replicas = [replica_of(KeyValue(), size * MIB) for size in (40, 10, 0)]
    parts_of(replicas).follow()
    assert [replica.state.limit_log.call_args.args[1] / MIB for replica in replicas] == [54, 24, 14]


def test_a_log_that_borrows_catch_up_memory_still_fits_in_the_catch_up_budget():
    budget = divide(GIB // 3, GIB // 3, 0)
    share = budget.log_fraction(GIB // 3, may_borrow=True)
    assert budget.log_fraction(GIB // 3) < share < budget.catch_up_bytes / 1.5 / (GIB // 3)


def test_the_byte_limit_of_the_log_shrinks_as_the_memory_overhead_per_entry_grows():
    budget = divide(GIB // 3, GIB // 3, 0)
    assert budget.log_fraction(150 * MIB, overhead=2) < budget.log_fraction(150 * MIB) == LOG_SHARE


@pytest.mark.parametrize(
    ("measured", "returns_at"),
    [
        pytest.param([(600, 500, 300), *[(600, 50, 0)] * 8], [3], id="all is deleted, and once is enough"),
        pytest.param([(600, 500, 300), *[(600, 350, 300)] * 8], [], id="a large store will use it again"),
        pytest.param([(200, 100, 1), (200, 40, 1)] * 4, [], id="a busy log uses it again"),
        pytest.param([(900, 800, 300), (900, 700, 300)], [1], id="memory is short"),
        pytest.param([(900, 800, 300), (900, 700, 300), *[(700, 50, 0)] * 3], [1, 4], id="deleted just afterwards"),
        pytest.param([(0, 500, 300), *[(0, 50, 0)] * 8], [], id="the system does not tell the resident memory"),
        pytest.param([(900, 400, 300)] * 8, [], id="the estimates are too low"),
    ],
)
def test_freed_memory_is_returned_to_the_os_at_the_expected_times_for_each_usage_pattern(measured, returns_at):
    """Every 5 s: the resident memory, that of all parts, and that of the keys, in MiB."""
    freed = FreedMemory(GIB)
    for at, (resident, used, keys) in enumerate(measured):
        assert freed.should_return(5.0 * at, resident * MIB, used * MIB, keys * MIB) == (at in returns_at)
        if at in returns_at:
            freed.returned(resident * MIB, used * MIB)


@pytest.mark.parametrize(
    ("resident", "rank", "returns_at"),
    [(3000, None, None), (7000, None, 0), (600, None, 10), (3000, 0, 10), (3000, 2, 20)],
    ids=["a large leader", "memory is short", "a small leader", "the first follower", "the third"],
)
def test_followers_return_memory_to_the_os_at_different_times_if_the_pause_is_long(resident, rank, returns_at):
    freed = FreedMemory(8 * GIB)
    assert not freed.should_return(-1, resident * MIB, resident * MIB, 0, rank)
    times = [now for now in range(100) if freed.should_return(now, resident * MIB, 0, 0, rank)]
    assert min(times, default=None) == returns_at
