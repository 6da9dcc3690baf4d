"""The log file on a faulty disk: full is survived, failing is fatal, and a power loss takes what was not acknowledged.

Here a power loss is a look at the real disk while the rest is still in memory; with real deaths: ``test_power_loss``.
"""

from contextlib import contextmanager

import pytest

from dkv.errors import FatalError, StartupError
from dkv.raft.contracts import DiskFull, Entry
from dkv.raft.storage.storage import Storage

A = "a.00000001"


@contextmanager
def opened(directory, faults=None, **options):
    storage = Storage(directory, faults=faults, **options)
    try:
        if storage.identity is None:
            storage.write_identity(b"n1")
        yield storage
    finally:
        if faults is not None:
            faults.points.arm({})
            faults.disk.heal()
        storage.close()


@pytest.fixture
def storage(tmp_path, faults):
    with opened(tmp_path, faults) as storage:
        storage.found_group(1, [A])
        yield storage


def append(storage, count=1, size_bytes=300):
    log = storage.group(1)
    for _ in range(count):
        index = log.state.last_index + 1
        log.append(Entry(b"\x00%d" % index + bytes(size_bytes), index, 1))
    return storage.commit()


def entries_in(directory):
    with opened(directory) as storage:
        entries = storage.group(1).load().entries if storage.groups else []
    assert all(entry.command.startswith(b"\x00%d\x00" % entry.index) for entry in entries[2:])
    return [entry.index for entry in entries]


def test_a_full_disk_prevents_the_first_start_but_not_a_restart(tmp_path, faults):
    faults.disk.set({"full": True})
    with pytest.raises(StartupError, match="make room"), opened(tmp_path / "new", faults):
        pass
    faults.disk.heal()
    with opened(tmp_path / "new", faults) as storage:
        storage.found_group(1, [A])
        append(storage)
    faults.disk.set({"full": True})
    with opened(tmp_path / "new", faults) as storage:
        assert storage.group(1).state.last_index == 2


def test_commits_raise_disk_full_and_succeed_again_once_there_is_free_space(storage, faults):
    append(storage)
    faults.disk.set({"full": True})
    assert storage.free_bytes() < storage.reserve_bytes
    for _ in range(3):
        with pytest.raises(DiskFull, match="make room"):
            append(storage)
    with pytest.raises(DiskFull):
        storage.write_identity(b"other")
    faults.disk.heal()
    assert storage.free_bytes() > storage.reserve_bytes
    assert storage.commit() == 3
    assert storage.identity == b"n1"


@pytest.mark.parametrize("volatile", [False, True])
def test_an_io_error_during_a_commit_is_fatal(storage, faults, tmp_path, after_power_loss, volatile):
    append(storage)
    faults.disk.set({"io_error": True, "volatile": volatile})
    with pytest.raises(FatalError, match=r"journal failed \(\[Errno 5\] Input/output error\): .* unknown"):
        append(storage)
    assert entries_in(after_power_loss(tmp_path)) == [0, 1, 2]


def test_a_slow_disk_delays_every_commit(storage, faults):
    faults.disk.set({"fsync_delay_s": 0.5})
    append(storage)
    append(storage)
    assert faults.slept == [0.5, 0.5]


def test_each_kind_of_log_commit_passes_the_matching_crash_injection_points(storage, faults):
    def passed():
        before = faults.points.hits()
        storage.commit()
        return {name for name, count in faults.points.hits().items() if count > before[name]} - {"fsync"}

    log = storage.group(1)
    assert passed() == set()
    log.append(Entry(b"\x00", 2, 1))
    log.append(Entry(b"\x00", 3, 1))
    assert passed() == {"append.before_commit", "append.after_commit"}
    log.set_hard_state(2, None)
    assert passed() == {"vote.before_commit", "vote.after_commit"}
    log.set_hard_state(2, A)
    log.append(Entry(b"\x00", 4, 2))
    assert passed() == {"append.before_commit", "append.after_commit", "vote.before_commit", "vote.after_commit"}
    log.trim_to(2, [A])
    assert passed() == {"trim.before_commit", "trim.after_commit"}
    log.reset([Entry(b"\x00", 9, 2), Entry(b"\x00", 10, 2)], [A])
    assert passed() == {"snapshot.before_install", "snapshot.after_install"}


@pytest.mark.parametrize("when", ["before", "after"])
def test_an_entry_survives_a_kill_after_its_commit_but_not_before(
    storage, faults, tmp_path, after_power_loss, PowerLoss, when
):
    faults.disk.set({"volatile": True})
    append(storage)
    faults.points.arm({f"append.{when}_commit": {"kill_at": 2}})
    append(storage)
    with pytest.raises(PowerLoss):
        append(storage)
    assert entries_in(after_power_loss(tmp_path)) == list(range(4 if when == "before" else 5))


# ---- power loss

TURNS = (1, 3, 1, 8, 1, 20, 1, 1, 1, 1)
"""Entries of each."""


class Life:
    """A node's log from its founding to its end, and how far it had come."""

    def __init__(self):
        self.acknowledged = []
        self.in_flight = [0, 1]
        self.storage = None

    def live(self, directory, faults):
        self.storage = Storage(directory, faults=faults)
        self.storage.write_identity(b"n1")
        self.storage.found_group(1, [A])
        for count in TURNS:
            self.acknowledged = self.acknowledged + self.in_flight
            last = self.acknowledged[-1]
            self.in_flight = list(range(last + 1, last + 1 + count))
            append(self.storage, count, 2000)
        self.acknowledged, self.in_flight = self.acknowledged + self.in_flight, []
        self.storage.close()
        self.storage = None


@pytest.mark.parametrize("torn", [False, True])
def test_a_power_loss_at_any_fsync_keeps_all_acknowledged_commits(
    tmp_path_factory,
    faults,
    after_power_loss,
    PowerLoss,
    torn,
):
    faults.disk.set({"volatile": True, "torn": torn})
    for kill_at in range(1, 100):
        directory, life = tmp_path_factory.mktemp("life"), Life()
        faults.points.arm({"fsync": {"kill_at": kill_at}})
        try:
            life.live(directory, faults)
        except PowerLoss:
            left = entries_in(after_power_loss(directory))
            # A turn is there as a whole or not at all, and an acknowledged one always is.
            assert left in (life.acknowledged, life.acknowledged + life.in_flight)
        else:
            break
        finally:
            if life.storage is not None:
                life.storage.close()
    assert 15 < kill_at < 60
