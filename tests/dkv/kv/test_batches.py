"""Packing keeps order, limits and requests, and gives two writers of a key two entries."""

from itertools import accumulate, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.errors import TooLarge
from dkv.kv.batches import (
    BATCH_BYTES_MAX,
    BATCH_COMMANDS_MAX,
    Payload,
    check_values,
    form_payloads,
    validate_request,
)
from dkv.kv.commands import KEY_BYTES_MAX, VALUE_BYTES_MAX, VALUE_BYTES_MOST, Batch, Command, Op, encode_batch, validate
from dkv.kv.structs import Transaction
from dkv.kv.transactions import command_of
from tests.tiers import scaled

COMMANDS = st.builds(
    Command,
    op=st.sampled_from([Op.SET, Op.DELETE, Op.GET]),
    key=st.sampled_from("abcdefgh"),
    value=st.one_of(st.just("x"), st.sampled_from([300_000, 900_000]).map(lambda n: "é" * (n // 2))),
)
REQUESTS = st.lists(st.lists(COMMANDS, max_size=2), max_size=12)


def payloads_of(requests: list[list[Command]]) -> list[Payload]:
    return form_payloads([(request, validate_request(request)) for request in requests])


def requests_of(payload: Payload) -> list[list[Command]]:
    ends = [0, *accumulate(payload.lengths)]
    return [payload.commands[start:end] for start, end in pairwise(ends)]


def mutated(request: list[Command]) -> set[str]:
    return {command.key for command in request if command.op in (Op.SET, Op.DELETE)}


@given(REQUESTS)
@settings(derandomize=True, max_examples=scaled(200), deadline=None)
def test_requests_are_packed_in_order_and_two_requests_that_write_one_key_never_share_a_log_entry(
    requests: list[list[Command]],
) -> None:
    payloads = payloads_of(requests)
    assert [request for payload in payloads for request in requests_of(payload)] == requests
    for payload in payloads:
        assert payload.lengths
        assert len(encode_batch(Batch(2**53, payload.commands))) <= BATCH_BYTES_MAX
        keys = [key for request in requests_of(payload) for key in mutated(request)]
        assert len(keys) == len(set(keys)), "two requests of one payload mutate the same key"


@given(REQUESTS)
@settings(derandomize=True, max_examples=scaled(200), deadline=None)
def test_a_new_log_entry_is_started_only_for_a_key_conflict_or_at_the_size_limit(requests: list[list[Command]]) -> None:
    for payload, following in pairwise(payloads_of(requests)):
        request = requests_of(following)[0]
        together = len(encode_batch(Batch(2**53, payload.commands + request)))
        conflict = any(mutated(request) & mutated(earlier) for earlier in requests_of(payload))
        assert conflict or together + 34 * len(payload.commands + request) > BATCH_BYTES_MAX


def test_a_prefix_deletion_gets_a_separate_log_entry() -> None:
    put, get, deletion = Command(Op.SET, "a", "v"), Command(Op.GET, "a"), Command(Op.DELETE_PREFIX, "b")
    payloads = payloads_of([[get], [deletion], [deletion], [get], [put], [deletion]])
    assert [payload.commands for payload in payloads] == [[get], [deletion], [deletion], [get, put], [deletion]]


def test_packing_no_requests_gives_no_payloads() -> None:
    assert payloads_of([]) == []


def test_reads_can_share_a_log_entry_with_a_write_of_the_same_key() -> None:
    requests = [[Command(Op.SET, "k", "1")], [Command(Op.GET, "k")], [Command(Op.GET, "k")]]
    assert [payload.lengths for payload in payloads_of(requests)] == [[1, 1, 1]]


def test_one_request_can_write_the_same_key_twice() -> None:
    requests = [[Command(Op.SET, "k", "1"), Command(Op.SET, "k", "2")], [Command(Op.DELETE, "k")]]
    assert [payload.lengths for payload in payloads_of(requests)] == [[2], [1]]


def test_a_payload_holds_at_most_the_maximum_number_of_commands() -> None:
    requests = [[Command(Op.SET, f"k{number}")] for number in range(BATCH_COMMANDS_MAX + 1)]
    assert [len(payload.commands) for payload in payloads_of(requests)] == [BATCH_COMMANDS_MAX, 1]


def test_a_command_of_the_maximum_size_fits_into_one_payload() -> None:
    command = Command(Op.SET, "k" * KEY_BYTES_MAX, "€" * (VALUE_BYTES_MAX // 3), 2**53, 1, "€" * 128)
    validate(command)
    validate_request([command])
    assert [payload.lengths for payload in payloads_of([[command], [command]])] == [[1], [1]]


@pytest.mark.parametrize(
    ("request_", "says"),
    [
        ([Command(Op.GET, "k")] * (BATCH_COMMANDS_MAX + 1), "2049 commands; the limit is 2048"),
        ([Command(Op.SET, "k", "v" * VALUE_BYTES_MAX)] * 2, "the limit is 2097152 bytes"),
    ],
)
def test_a_request_too_large_for_one_log_entry_is_refused(request_: list[Command], says: str) -> None:
    with pytest.raises(TooLarge, match=says):
        validate_request(request_)


def test_the_largest_configurable_value_fits_into_one_log_entry() -> None:
    command = Command(Op.SET, "k" * KEY_BYTES_MAX, b"v" * VALUE_BYTES_MOST, 2**53, 1, "i" * 128)
    validate(command)
    assert validate_request([command]) <= BATCH_BYTES_MAX


def test_the_value_size_limit_applies_to_sets_in_batches_and_transactions() -> None:
    large = Command(Op.SET, "k", "é" * 6)
    txn = command_of(Transaction([], [], [large]))
    for request in ([large], [Command(Op.GET, "k"), large], [txn]):
        check_values(request, 12)
        with pytest.raises(TooLarge, match="12 bytes; the limit is 11 bytes"):
            check_values(request, 11)
