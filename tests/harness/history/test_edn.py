"""The EDN reader: what it understands, and what it refuses."""

import math
from typing import Any

import pytest
from dkv_harness.history.edn import EdnError, Keyword, Map, Symbol, Tagged, read_all
from hypothesis import given, settings
from hypothesis import strategies as st

READ = {
    "nil true false": [None, True, False],
    "1 -7 +3 12345678901234567890N": [1, -7, 3, 12345678901234567890],
    "1.5 -2e3 3.0M 1/4": [1.5, -2000.0, 3.0, 0.25],
    "##Inf ##-Inf": [math.inf, -math.inf],
    ":ok :jepsen.db/x :a.b/c*": [Keyword("ok"), Keyword("jepsen.db/x"), Keyword("a.b/c*")],
    "foo -> .5x": [Symbol("foo"), Symbol("->"), Symbol(".5x")],
    r'"a\n\"\\\u0041" ""': ['a\n"\\A', ""],
    r"\a \newline \u0042 \space": ["a", "\n", "B", " "],
    "[1 [2 ()] #{3}]": [(1, (2, ()), frozenset({3}))],
    "{:a 1, :b [nil]}": [{"a": 1, "b": (None,)}],
    "; all of this\n1 ;and this": [1],
    "#_ 1 2 #_#_ 3 4 5 [#_6 7] {:a #_8 9}": [2, 5, (7,), {"a": 9}],
    '#inst "2020" #a.b{:x 1} #t #u 1': [Tagged("inst", "2020"), Tagged("a.b", {"x": 1}), Tagged("t", Tagged("u", 1))],
    "#:a{:b 1, :c/d 2, 3 4}": [{"a/b": 1, "c/d": 2, 3: 4}],
    "^{:line 1} [1] ^:private x 'y": [(1,), Symbol("x"), Symbol("y")],
    "{[1 2] 3}": [{(1, 2): 3}],
    "": [],
    "[1,2,,3]": [(1, 2, 3)],
}
REFUSED = {
    "[1": "never closed",
    "1]": "no opening bracket",
    "[1)": "no opening bracket",
    "{:a}": "no value",
    '"abc': "cannot read",
    "[1\n\n": "line 1",
    "1\n2\n}": "line 3",
    "#tag": "never closed",
    r'"\q"': "unknown escape",
    "1/0": "divides",
}


@pytest.mark.parametrize(("text", "values"), READ.items())
def test_edn_text_is_parsed_to_the_expected_values_and_types(text: str, values: list[Any]) -> None:
    found = list(read_all(text))
    assert found == values
    assert [type(value) for value in found] == [Map if type(value) is dict else type(value) for value in values]


@pytest.mark.parametrize(("text", "reason"), REFUSED.items())
def test_malformed_edn_is_refused_with_its_line_number(text: str, reason: str) -> None:
    with pytest.raises(EdnError, match=reason):
        list(read_all(text))


@pytest.mark.slow
def test_deeply_nested_edn_is_parsed_without_exhausting_the_stack() -> None:
    deep = 50_000
    (value,) = read_all("[" * deep + "]" * deep, levels_max=deep)
    depth = 0
    while value:
        (value,) = value
        depth += 1
    assert depth == deep - 1


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text().filter(lambda text: "\x00" not in text),
    lambda inner: st.lists(inner, max_size=4).map(tuple),
    max_leaves=12,
)


def written(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return {None: "nil", True: "true", False: "false"}[value]
    if isinstance(value, tuple):
        return "[" + " ".join(map(written, value)) + "]"
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"' if isinstance(value, str) else str(value)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.lists(VALUES, max_size=5))
@pytest.mark.slow
def test_values_written_as_edn_are_read_back_unchanged(values: list[Any]) -> None:
    assert list(read_all(" ".join(map(written, values)))) == values


@settings(derandomize=True, max_examples=500, deadline=None)
@given(st.text(alphabet="[](){}#_:^\"\\;'a1 /.\n-N", max_size=30))
@pytest.mark.slow
def test_arbitrary_text_is_either_parsed_or_refused_with_a_line_number(text: str) -> None:
    refusals = []
    try:
        list(read_all(text))
    except EdnError as error:
        refusals.append(str(error))
    assert all(refusal.startswith("line ") for refusal in refusals)
