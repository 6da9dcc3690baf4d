"""Tokens: what is written is read, and nothing else is."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.errors import BadRequest
from dkv.kv.commands import REVISION_MAX
from dkv.store.cursors import TOKEN_CHARS_MAX, Cursor, Position, decode_cursor, encode_cursor, fingerprint

CLUSTER = "20261220-3f9a2c1b"
NATURAL = st.integers(0, REVISION_MAX)


@given(
    positions=st.lists(st.builds(Position, NATURAL, NATURAL, NATURAL), max_size=5).map(tuple),
    after=st.none() | st.text(st.characters(exclude_categories=["Cs"]), max_size=50),
)
def test_a_cursor_token_is_url_safe_and_decodes_to_the_same_cursor(positions, after):
    token = Cursor(fingerprint(CLUSTER), positions, after)
    text = encode_cursor(token)
    assert text.replace("-", "").replace("_", "").isalnum()
    assert decode_cursor(text, CLUSTER) == token


def test_a_cursor_with_the_longest_key_fits_the_token_length_limit():
    token = Cursor(fingerprint(CLUSTER), tuple(Position(group, REVISION_MAX, 2048) for group in range(64)), "k" * 4096)
    assert len(encode_cursor(token)) <= TOKEN_CHARS_MAX


@pytest.mark.parametrize("text", ["", "abc", "ä", "a b", "=", "k" * (TOKEN_CHARS_MAX + 1), "kwEB"])
def test_a_malformed_cursor_token_is_refused(text):
    with pytest.raises(BadRequest, match="token"):
        decode_cursor(text, CLUSTER)


def test_a_token_of_another_cluster_is_refused():
    text = encode_cursor(Cursor(fingerprint(CLUSTER), (Position(1, 7),)))
    with pytest.raises(BadRequest, match="another cluster"):
        decode_cursor(text, "20261220-aaaaaaaa")
