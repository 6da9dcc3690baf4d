"""Locks in the state machine: who has one at which entry, told by tables, and by random scripts against a dumb twin."""

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.errors import BadRequest, FatalError, TooLarge
from dkv.kv import blocks, expiries, features, locks
from dkv.kv.commands import Batch, Code, Command, Op, Result, encode_batch
from dkv.kv.locks import lock, renew_lock, revoke_lock, unlock
from dkv.kv.state_machine import KeyValue
from tests.tiers import scaled


def ask(id: str, ttl_ms: int = 1000, wait_ms: int = 0, name: str = "jobs") -> Command:
    return lock(name, id, ttl_ms, label=f"host of {id}", wait_ms=wait_ms)


class Story:
    """One machine, told what happens at which time."""

    def __init__(self) -> None:
        self.machine = KeyValue()

    def __call__(self, time_ms: int, *commands: Command) -> list[tuple[Code, int, bool]]:
        index = self.machine.applied_index + 1
        results = self.machine.apply(index, encode_batch(Batch(time_ms, list(commands))))
        return [(result.code, result.revision, result.found) for result in results]

    def standing(self, name: str = "jobs") -> list[str]:
        """Who has it, then who waits."""
        found = self.machine.locks.get(name, self.machine.clock_ms)
        return [] if found is None else [found.holder.id, *(claim.id for claim in found.waiting)]


@pytest.fixture
def at() -> Story:
    return Story()


CLOCK = Command(Op.CLOCK)


def test_a_lock_goes_to_the_first_caller_and_then_to_waiters_in_arrival_order(at: Story) -> None:
    assert at(10, ask("a"), ask("b", wait_ms=500), ask("c", wait_ms=500)) == [
        (Code.OK, 1, True),
        (Code.LOCKED, 1, False),
        (Code.LOCKED, 1, False),
    ]
    assert at(20, unlock("jobs", "a")) == [(Code.OK, 1, True)]
    assert at.standing() == ["b", "c"]
    assert at(30, unlock("jobs", "a"), unlock("jobs", "b"), unlock("jobs", "c")) == [
        (Code.OK, 2, False),
        (Code.OK, 2, True),
        (Code.OK, 3, True),
    ]
    assert (at.standing(), at.machine.locks.count) == ([], 0)


def test_two_grants_in_one_log_entry_get_different_tokens(at: Story) -> None:
    """The entry that ends the time of the first may already hold the release by the second."""
    at(10, ask("a", ttl_ms=100), ask("b", wait_ms=5000), ask("c", wait_ms=5000))
    at(500, unlock("jobs", "b"), ask("d", name="other"))
    tokens = {grant.id: grant.token for grant in at.machine.locks.grants}
    assert tokens == {"a": 1, "b": 2, "c": 3, "d": 4}
    at(510, ask("e", name="third"))
    assert at.machine.locks.token == 5, "also ahead of the log's index"


def test_waiters_that_timed_out_or_withdrew_are_skipped(at: Story) -> None:
    at(10, ask("a", ttl_ms=1000), ask("b", wait_ms=300), ask("c", wait_ms=5000), ask("d", wait_ms=5000))
    at(20, unlock("jobs", "c"))
    at(1100, CLOCK)
    assert at.standing() == ["d"]


def test_a_waiters_lock_ttl_starts_when_it_is_granted(at: Story) -> None:
    at(10, ask("a", ttl_ms=1000), ask("b", ttl_ms=700, wait_ms=5000))
    at(900, unlock("jobs", "a"))
    at(1590, CLOCK)
    assert at.standing() == ["b"]
    at(1600, CLOCK)
    assert at.standing() == []


@pytest.mark.parametrize(("level", "then"), [(features.JOURNAL, ["dead", "c"]), (features.REVOCABLE_LOCKS, ["c"])])
def test_a_lock_passes_to_the_next_waiter_if_the_grant_is_not_confirmed_within_five_seconds(
    at: Story, level: int, then: list[str]
) -> None:
    at(1, Command(Op.SET, features.KEY, str(level)))
    at(10, ask("a"), ask("dead", ttl_ms=3_600_000, wait_ms=500), ask("c", wait_ms=60_000))
    at(20, unlock("jobs", "a"))
    at.machine = KeyValue.load(at.machine.freeze())
    at(5019, CLOCK)
    assert at.standing() == ["dead", "c"]
    at(5200, CLOCK)
    assert at.standing() == then


def test_a_revoked_lock_cannot_be_renewed_and_passes_on_only_when_its_ttl_ends(at: Story) -> None:
    at(10, ask("a", ttl_ms=1000), ask("b", wait_ms=5000))
    assert at(20, revoke_lock("jobs", None, at_once=False)) == [(Code.OK, 1, True)]
    assert at(1009, renew_lock("jobs", "a", 1000, 1), ask("a")) == [(Code.LOCK_LOST, 1, False)] * 2
    assert at.standing() == ["a", "b"]
    assert at(1010, ask("b"))[0][0] is Code.OK


def test_a_repeated_lock_request_keeps_the_queue_position_or_renews_the_lock(at: Story) -> None:
    at(10, ask("a"), ask("b", wait_ms=100), ask("c", wait_ms=5000))
    at(90, ask("b", wait_ms=3000))
    assert at.standing() == ["a", "b", "c"]
    assert at(900, ask("a")) == [(Code.OK, 1, True)]
    at(1800, CLOCK)
    assert at.standing() == ["a", "b", "c"], "asking again has renewed it"
    at(1810, ask("b"))
    assert at.standing() == ["a", "c"], "who does not want to wait has no place"


@pytest.mark.parametrize(
    ("level", "ttl_ms", "until_ms"),
    [
        (features.LASTING_GRANTS - 1, 100, 120),
        (features.LASTING_GRANTS, 100, 1010),
        (features.LATEST, 100, 1010),
        (features.LASTING_GRANTS - 1, 2000, 2020),
        (features.LASTING_GRANTS, 2000, 2020),
    ],
)
def test_from_level_7_on_a_repeated_lock_request_never_shortens_the_grant(
    at: Story, level: int, ttl_ms: int, until_ms: int
) -> None:
    """Below that level it must, because members of older releases apply the same entries."""
    at(1, Command(Op.SET, features.KEY, str(level)))
    at(10, ask("a", ttl_ms=1000))
    at(20, ask("a", ttl_ms=ttl_ms))
    assert at(until_ms - 1, ask("b"))[0][0] is Code.LOCKED
    assert at(until_ms, ask("b"))[0][0] is Code.OK


def test_a_lock_that_was_lost_is_not_renewed(at: Story) -> None:
    at(10, ask("a", ttl_ms=100))
    assert at(100, renew_lock("jobs", "a", 100, 1)) == [(Code.OK, 1, True)]
    assert at(190, renew_lock("jobs", "a", 100, 2), renew_lock("jobs", "b", 100, 1)) == [(Code.LOCK_LOST, 1, False)] * 2
    assert at(200, renew_lock("jobs", "a", 100, 1)) == [(Code.LOCK_LOST, 0, False)]
    at(210, ask("a", ttl_ms=100))
    assert at(220, renew_lock("jobs", "a", 100, 1)) == [(Code.LOCK_LOST, 5, False)], "the same holder, another grant"


def test_a_late_duplicate_of_a_lock_request_gets_its_first_result_and_changes_nothing(at: Story) -> None:
    first = lock("jobs", "a", 1000, command_id="i1")
    at(10, first)
    at(20, unlock("jobs", "a"))
    assert at(30, first) == [(Code.OK, 1, True)], "what was answered then"
    assert at.standing() == []


def test_the_next_expiry_time_includes_lock_expiries(at: Story) -> None:
    assert at.machine.next_expiry_ms() is None
    at(10, ask("a", ttl_ms=1000), Command(Op.SET, "k", "v", ttl_ms=100_000))
    due_ms = at.machine.next_expiry_ms()
    assert due_ms is not None
    assert 1010 <= due_ms <= 1010 + 64
    at(due_ms, CLOCK)
    assert (at.machine.next_expiry_ms() or 0) > 100_000


def test_the_limits_on_lock_holders_waiters_and_argument_sizes_are_enforced(
    at: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locks, "WAITING_MAX", 2)
    monkeypatch.setattr(locks, "CLAIMS_MAX", 4)
    at(10, ask("a"), ask("b", wait_ms=50), ask("c", wait_ms=500))
    with_id = lock("jobs", "d", 1000, wait_ms=500, command_id="i1")
    assert at(20, with_id) == [(Code.BUSY, 1, False)]
    assert at(60, with_id) == [(Code.LOCKED, 1, False)], "b waits no more; and a refusal is not remembered"
    assert at(70, ask("e", name="other"), ask("f", name="third")) == [(Code.OK, 4, True), (Code.BUSY, 0, False)]
    for name, id, label, error in [
        ("", "a", "", BadRequest),
        ("é" * 257, "a", "", TooLarge),
        ("a", "", "", BadRequest),
        ("a", "x" * 129, "", BadRequest),
        ("a", "a", "é" * 129, TooLarge),
        ("\ud800", "a", "", BadRequest),
    ]:
        with pytest.raises(error):
            lock(name, id, 10, label=label)
    with pytest.raises(BadRequest, match="needs a time to live"):
        lock("jobs", "a", 0)


@pytest.mark.parametrize(
    ("argument", "size_bytes", "error"), [("name", 512, TooLarge), ("id", 128, BadRequest), ("label", 256, TooLarge)]
)
def test_a_locks_name_id_and_label_may_reach_their_limits_but_not_exceed_them(
    argument: str, size_bytes: int, error: type[Exception]
) -> None:
    usual = {"name": "a", "id": "a", "label": ""}
    lock(ttl_ms=10, **usual | {argument: "x" * size_bytes})
    with pytest.raises(error):
        lock(ttl_ms=10, **usual | {argument: "x" * (size_bytes + 1)})


def test_a_lock_command_with_a_corrupt_payload_is_a_fatal_error(at: Story) -> None:
    for command in (Command(Op.LOCK, "jobs", b"x"), Command(Op.LOCK, "jobs", "x"), Command(Op.UNLOCK, "jobs", b"x")):
        with pytest.raises(FatalError, match="corrupted"):
            at(10, command)


def test_recent_lock_grants_can_be_listed_only_while_none_of_them_was_forgotten(
    at: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = at.machine.locks
    assert table.grants_since(0) == []
    for number in range(3):
        at(10, ask(f"a{number}", name=f"n{number}"))
    assert [grant.id for grant in table.grants_since(1) or ()] == ["a1", "a2"]
    loaded = KeyValue.load(at.machine.freeze()).locks
    assert (loaded.grants_since(2), loaded.grants_since(3)) == (None, [])
    for number in range(locks.GRANTS_KEPT):
        at(10, ask("b", name=f"m{number}"))
    assert table.grants_since(2) is None
    assert len(table.grants_since(3) or ()) == locks.GRANTS_KEPT


def test_a_lock_listing_is_sorted_filtered_by_prefix_and_omits_expired_locks(at: Story) -> None:
    at(10, *[ask("a", name=name) for name in ("b/2", "a", "b/1", "c", "b/3")], ask("z", ttl_ms=5, name="b/0"))
    at(20, CLOCK)
    page = at.machine.locks.page("b/", "b/1", 1, at.machine.clock_ms)
    assert [name for name, _ in page] == ["b/2"]
    assert [name for name, _ in at.machine.locks.page("b/", "", 9, at.machine.clock_ms)] == ["b/1", "b/2", "b/3"]


def test_a_state_without_locks_adds_no_lock_data_to_the_hash_or_the_snapshot(at: Story) -> None:
    at(10, Command(Op.SET, "k", "v"))
    assert at.machine.locks.digest == 0
    assert not any(isinstance(blocks.decode(block), blocks.LocksBlock) for block in at.machine.freeze())


# Random scripts


@dataclass
class Twin:
    """Everything in lists, looked at from end to end."""

    unclaimed_ms: float
    token: int = 0
    held: dict[str, list[Any]] = field(default_factory=dict)
    """Name → token, id, time to live, end."""
    queues: dict[str, list[list[Any]]] = field(default_factory=dict)
    """Name → id, time to live, until when, in the order of coming."""

    def pass_on(self, name: str, index: int, now: int) -> None:
        self.held.pop(name, None)
        queue = self.queues.setdefault(name, [])
        while queue and name not in self.held:
            id, ttl, until = queue.pop(0)
            if until > now:
                self.grant(name, id, min(ttl, self.unclaimed_ms), index, now)

    def grant(self, name: str, id: str, ttl: int, index: int, now: int) -> None:
        self.token = max(index, self.token + 1)
        self.held[name] = [self.token, id, ttl, now + ttl]

    def sweep(self, index: int, now: int) -> None:
        """Those whose slot of the calendar is over, in its order."""
        due = [name for name, held in self.held.items() if (held[3] // expiries.SLOT_MS + 1) * expiries.SLOT_MS <= now]
        for name in sorted(due, key=lambda name: (expiries._slot(name, self.held[name][3]), name)):
            self.pass_on(name, index, now)

    def apply(self, index: int, now: int, command: Command) -> Result:
        name = command.key
        if name in self.held and self.held[name][3] <= now:
            self.pass_on(name, index, now)
        held, queue = self.held.get(name), self.queues.setdefault(name, [])
        token = held[0] if held else 0
        if command.op is Op.REVOKE_LOCK:
            if held and command.cas not in (-1, token):
                return Result(Code.CAS_MISMATCH, token, True)
            if held and command.value:
                self.pass_on(name, index, now)
            elif held:
                held[2] = "revoked"
            return Result(Code.OK, token, bool(held))
        if command.op is Op.RENEW_LOCK:
            if not held or held[:2] != [command.cas, command.value] or held[2] == "revoked":
                return Result(Code.LOCK_LOST, token, False)
            held[2:] = [command.ttl_ms, now + command.ttl_ms]
            return Result(Code.OK, token, True)
        if command.op is Op.UNLOCK:
            queue[:] = [waiter for waiter in queue if waiter[0] != command.value]
            if held and held[1] == command.value:
                self.pass_on(name, index, now)
                return Result(Code.OK, token, True)
            return Result(Code.OK, token, False)
        claim = locks._decode_request(command.value)
        id, wait = claim.id, claim.wait_ms
        if held is None:
            self.grant(name, id, command.ttl_ms, index, now)
        elif held[1:3] == [id, "revoked"]:
            return Result(Code.LOCK_LOST, token, False)
        elif held[1] == id:
            held[2:] = [command.ttl_ms, now + command.ttl_ms]
        else:
            places = [place for place, waiter in enumerate(queue) if waiter[0] == id and waiter[2] > now]
            if places and wait:
                queue[places[0]] = [id, command.ttl_ms, now + wait]
            else:
                queue[:] = [waiter for waiter in queue if waiter[0] != id]
                queue += [[id, command.ttl_ms, now + wait]] if wait else []
            return Result(Code.LOCKED, token, False)
        return Result(Code.OK, self.held[name][0], True)

    def live(self, now: int) -> dict[str, tuple[int, str, int, list[str]]]:
        return {
            name: (token, id, end, [waiter[0] for waiter in self.queues.get(name, []) if waiter[2] > now])
            for name, (token, id, _, end) in self.held.items()
            if end > now
        }


NAMES, OWNERS = st.sampled_from(["x", "y"]), st.sampled_from(["a", "b", "c", "d"])
TTLS = st.sampled_from([1, 40, 100, 500, 9000])
COMMANDS = st.one_of(
    *[st.builds(lock, NAMES, OWNERS, TTLS, wait_ms=st.sampled_from([0, 0, 30, 200, 900]))] * 3,
    st.builds(renew_lock, NAMES, OWNERS, TTLS, st.integers(1, 30)),
    st.builds(unlock, NAMES, OWNERS),
    st.builds(revoke_lock, NAMES, st.none(), at_once=st.just(False)),
    st.builds(revoke_lock, NAMES, st.integers(1, 8), at_once=st.booleans()),
)
STEPS = st.lists(st.tuples(st.sampled_from([0, 0, 1, 30, 64, 200]), st.lists(COMMANDS, max_size=4)), max_size=40)


@given(STEPS, st.integers(0, 40), st.sampled_from([features.JOURNAL, features.REVOCABLE_LOCKS]))
@settings(derandomize=True, max_examples=scaled(400), deadline=None)
def test_random_lock_operations_match_a_reference_model_even_after_a_snapshot_restore(
    steps: list[tuple[int, list[Command]]], load_at: int, level: int
) -> None:
    """One machine applies everything; another one begins with its snapshot, which is read after it went on."""
    machine, twin, now = KeyValue(), Twin(5000 if level == features.REVOCABLE_LOCKS else float("inf")), 1000
    machine.apply(1, encode_batch(Batch(now, [Command(Op.SET, features.KEY, str(level))])))
    frozen = other = None
    for place, (passed, commands) in enumerate(steps):
        now += passed
        if place == load_at:
            frozen = machine.freeze()
        payload, index = encode_batch(Batch(now, commands)), machine.applied_index + 1
        results = machine.apply(index, payload)
        twin.sweep(index, now)
        assert results == [twin.apply(index, now, command) for command in commands]
        assert live(machine, now) == twin.live(now)
        assert machine.digest() == machine.recompute_digest()
        if frozen is not None:
            other = KeyValue.load(frozen) if other is None else other
            assert other.apply(index, payload) == results
            assert other.digest() == machine.digest()
    tokens = [grant.token for grant in machine.locks.grants]
    assert tokens == sorted(set(tokens)), "each grant has a greater token than those before it"


def live(machine: KeyValue, now: int) -> dict[str, tuple[int, str, int, list[str]]]:
    return {
        name: (found.token, found.holder.id, found.holder.until_ms, [claim.id for claim in found.waiting])
        for name, found in machine.locks.page("", "", 9, now)
    }


def test_the_fencing_token_counter_survives_a_snapshot_even_if_no_lock_is_held(
    at: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ITEMS", 3)
    at(10, *[ask("a", name=f"n{number}") for number in range(5)])
    at(10, *[ask(id, name="n3", wait_ms=100) for id in "bcdef"])
    decoded = [blocks.decode(block) for block in at.machine.freeze()]
    taken = [[name for name, _ in block.locks] for block in decoded if isinstance(block, blocks.LocksBlock)]
    assert sorted(map(len, taken)) in ([1, 1, 3], [1, 2, 2], [1, 1, 1, 2])
    assert KeyValue.load(at.machine.freeze()).digest() == at.machine.digest()
    at(20, *[unlock(f"n{number}", id) for number in range(5) for id in "abcdef"])
    assert at.machine.locks.count == 0
    assert KeyValue.load(at.machine.freeze()).locks.token == at.machine.locks.token, "also where no lock is left"
