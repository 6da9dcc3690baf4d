"""Go's regular expressions: as Python's where both agree, and never slow."""

import random
import re
import subprocess
import sys

import pytest

from dkv.gossip.serf.expressions import STATES_MAX, BadExpression, Expression

ATOMS = ["a", "b", ".", "[ab]", "[^a]", r"\d", r"\w", "c", "1", r"\b", "^", "$", "[a-c1]", r"\S", r"[\Wa]", r"\."]
REPETITIONS = ["*", "+", "?", "{2}", "{1,3}", "{0,}", "*?", "+?"]


def grown(rng: random.Random, depth: int = 0) -> str:
    kind = rng.randrange(12)
    if depth > 3 or kind < 4:
        return rng.choice(ATOMS)
    if kind < 7:
        return grown(rng, depth + 1) + grown(rng, depth + 1)
    if kind == 7:
        return f"({grown(rng, depth + 1)}|{grown(rng, depth + 1)})"
    if kind < 10:
        return f"(?:{grown(rng, depth + 1)})" + rng.choice(REPETITIONS)
    return f"(?i:{grown(rng, depth + 1)})"


def test_random_expressions_match_the_same_texts_as_pythons_re() -> None:
    rng = random.Random(1)
    found = 0
    for _ in range(3000):
        pattern, text = grown(rng), "".join(rng.choice("abc1A_. ") for _ in range(rng.randrange(8)))
        expected = re.search(pattern.replace("$", r"\Z"), text, re.ASCII) is not None
        assert Expression(pattern).found_in(text) is expected, (pattern, text)
        found += expected
    assert 500 < found < 2500


@pytest.mark.parametrize(
    ("pattern", "text", "found"),
    [
        ("web", "a web server", True),
        ("^web", "a web server", False),
        ("", "", True),
        ("^(|x)$", "", True),
        ("(?P<a>x)(?<b>y)", "xy", True),
        ("(?i)WEB", "web", True),
        ("a(?i)B|c", "ab", True),
        ("a$", "a\n", False),
        ("(?m)a$", "a\nb", True),
        ("a.b", "a\nb", False),
        ("(?s)a.b", "a\nb", True),
        (r"\x41\x{1F600}", "A\U0001f600", True),
        ("[]a]+", "]a", True),
        ("[a-]", "-", True),
        ("[[:alpha:]_]+[[:digit:]]", "x_1", True),
        ("a{,2}", "a{,2}", True),
        (r"\Aa\z", "a", True),
        (r"n1|n2", "n2", True),
        ("(" * 40 + ")" * 40, "", True),
        (r"^\pN\Q.*\E$", "7.*", True),
        ("^.{120}$", "é" * 120, True),
    ],
)
def test_expressions_follow_go_regexp_semantics(pattern: str, text: str, found: bool) -> None:
    assert Expression(pattern).found_in(text) is found


@pytest.mark.parametrize(
    "pattern",
    ["(", ")", "a**", "*a", "[b-a]", "[a", r"\q", r"\pL", r"(?=a)", "a{2,1}", "a{1001}", r"\x{110000}", "\\", "(?P<a"],
)
def test_an_invalid_expression_raises_bad_expression(pattern: str) -> None:
    with pytest.raises(BadExpression):
        Expression(pattern)


@pytest.mark.parametrize("pattern", ["((a{10}){10}){10}", "((){1000}){1000}", "a{1000}", "a" * 2000])
def test_an_oversized_expression_raises_bad_expression(pattern: str) -> None:
    with pytest.raises(BadExpression):
        Expression(pattern)


@pytest.mark.parametrize("pattern", ["(a*)*b", "(a|aa)+$", "(a|a?)+b", "(.*.*.*){5}x"])
def test_patterns_with_catastrophic_backtracking_in_python_finish(pattern: str) -> None:
    expression = Expression(pattern)
    assert expression.states <= STATES_MAX
    assert expression.found_in("a" * 300) is pattern.endswith("$")


def test_random_text_either_compiles_or_raises_bad_expression() -> None:
    rng = random.Random(2)
    for _ in range(3000):
        pattern = "".join(rng.choice(r"ab01()[]{}|*+?.^$\-,:?<>PimsUxdw") for _ in range(rng.randrange(12)))
        try:
            Expression(pattern).found_in("ab01")
        except BadExpression:
            continue


def test_an_expression_over_the_memory_limit_is_refused_without_output_on_stderr(
    capfd: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(BadExpression, match="pattern too large"):
        Expression(".{1000}", states_max=10**6)
    assert capfd.readouterr().err == ""


@pytest.mark.slow
def test_re2_is_imported_only_when_the_first_expression_is_compiled() -> None:
    script = (
        "import sys, dkv.gossip.agent.agent; from dkv.gossip.serf.expressions import Expression;"
        "print('re2' in sys.modules); Expression('a'); print('re2' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True).split() == ["False", "True"]
