"""How a node divides its memory, and what its parts do at their shares."""

from dataclasses import astuple
from itertools import count
from types import SimpleNamespace

import pytest

from dkv.api.admission.limits import Limits
from dkv.kv.commands import VALUE_BYTES_MOST, Batch, Command, Op, encode_batch
from dkv.kv.history import HISTORY_BYTES_MAX, Place
from dkv.kv.state_machine import KeyValue
from dkv.node import memory_budget
from dkv.node.memory_budget import LOG_SHARE_MIN, MIB, PROCESS_BYTES, divide, history_bytes_max
from dkv.node.memory_parts import MemoryParts
from dkv.raft.options import LOG_SHARE

GIB = 1024 * MIB


@pytest.mark.parametrize("memory_bytes", [GIB, 4 * GIB, 64 * GIB])
@pytest.mark.parametrize("fullness", [0, 0.5, 1])
def test_the_shares_fit_beside_two_copies_of_the_keys(memory_bytes, fullness):
    keys_bytes = int(memory_bytes // 3 * fullness)
    budget = divide(memory_bytes // 3, keys_bytes, 60 * MIB)
    assert sum(astuple(budget)) + 2 * keys_bytes + 60 * MIB + PROCESS_BYTES <= memory_bytes


def test_a_node_with_much_memory_keeps_the_usual_amounts():
    budget = divide(8 * GIB, 7 * GIB, 60 * MIB)
    assert budget.log_share(7 * GIB) == LOG_SHARE
    assert budget.history_bytes >= 16 * HISTORY_BYTES_MAX
    assert budget.bodies_bytes == Limits().in_flight_body_bytes_max


def test_the_smallest_quota_fits_the_largest_request_and_bounds_the_checkpoints():
    budget = divide(MIB, GIB, 0)
    assert min(astuple(budget)) >= 2 * Limits().body_bytes_max
    assert budget.log_share(GIB) == LOG_SHARE_MIN


@pytest.mark.parametrize(("sizes", "limit"), [([10, 10], 32), ([64, 0, 2], 30), ([64, 2, 20], 15), ([9] * 16, 4)])
def test_busy_groups_get_the_history_that_idle_ones_leave(sizes, limit):
    assert history_bytes_max([size * MIB for size in sizes], 32 * MIB) == limit * MIB


def write(machine, keys, size_bytes=MIB):
    for key in keys:
        index = machine.applied_index + 1
        machine.apply(index, encode_batch(Batch(1, [Command(Op.SET, key, "v" * size_bytes, id=f"id {index}")])))


def parts_of(machines, mirrors=()):
    replicas = [SimpleNamespace(machine=machine, limit_log=lambda share: None) for machine in machines]
    local = {group: SimpleNamespace(replica=replica) for group, replica in enumerate(replicas)}
    return MemoryParts(SimpleNamespace(local=local, mirrors=mirrors), MIB, int, SimpleNamespace(now=count().__next__))


def test_trimmed_histories_keep_the_largest_change_and_change_no_digest(monkeypatch):
    monkeypatch.setattr(memory_budget, "PART_BYTES_MIN", MIB)
    trimmed, mirror, whole = machines = [KeyValue() for _ in range(3)]
    for machine in machines:
        write(machine, "aaa", VALUE_BYTES_MOST)
    parts = parts_of([trimmed], [mirror])
    parts.follow()
    assert trimmed.history.reaches(Place(0)), "no watch has had the time to read these changes"
    parts.follow()  # A second later.
    assert [machine.history.reaches(Place(0)) for machine in machines] == [False, False, True]
    assert trimmed.history.reaches(Place(2))
    for machine in (trimmed, whole):
        write(machine, "b", 1)
    assert trimmed.digest() == whole.digest()
    assert trimmed.ids_bytes == whole.ids_bytes > 0


def test_the_largest_snapshot_of_all_groups_scans_is_given_up(monkeypatch):
    monkeypatch.setattr(memory_budget, "PART_BYTES_MIN", 4000)
    machines = [KeyValue() for _ in range(3)]
    views = []
    for machine, keys in zip(machines, ("a", "abc", "ab"), strict=True):
        write(machine, keys, 1000)
        views.append(machine.open_view())
        write(machine, keys, 1000)
    parts_of(machines).follow()
    assert [view.is_lost for view in views] == [False, True, False]
