"""The short way of a batch of sets takes nothing that the long one refuses, and makes the same commands."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dkv.api.plans import parse_commands, plain_sets, to_command

TEXT = st.text('a"\\:,{}é😀', max_size=6)


@given(
    st.lists(st.tuples(TEXT.filter(bool), TEXT), min_size=1, max_size=4), st.sampled_from([None, "id"]), st.booleans()
)
@settings(derandomize=True, max_examples=200, deadline=None)
def test_the_fast_parser_for_batches_of_sets_builds_the_same_commands_as_the_general_parser(pairs, key, escapes):
    body = json.dumps([{"cmd": "set", "key": k, "val": v} for k, v in pairs], ensure_ascii=escapes).encode()
    long = [to_command(each, f"{key}/{place}" if key else "") for place, each in enumerate(parse_commands(body))]
    assert plain_sets(body, key) == long
    assert plain_sets(body[:-2] + b',"val":"twice"}]', key) is None


@pytest.mark.parametrize(
    "other",
    [{"key": ""}, {"key": "\0a"}, {"key": "😀" * 1025}, {"val": "\ud800"}, {"val": None}, {"cmd": "get"}, {"ttl": 1}],
)
def test_the_fast_parser_for_batches_of_sets_declines_unusual_or_invalid_commands(other):
    assert plain_sets(json.dumps([{"cmd": "set", "key": "a", "val": "b"} | other]).encode(), None) is None


@pytest.mark.parametrize(("count", "key"), [(0, None), (1025, None), (1, "i" * 127)])
def test_the_fast_parser_for_batches_of_sets_declines_batches_outside_the_limits(count, key):
    assert plain_sets(json.dumps([{"cmd": "set", "key": "a", "val": "b"}] * count).encode(), key) is None
