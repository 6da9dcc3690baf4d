"""One endless token or line is refused in every format; large values and long histories are not."""

import gzip
import itertools
import json
import random
import re
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from dkv_harness.cli import checking
from dkv_harness.history import edn, files, jepsen, limits
from dkv_harness.history.operations import HistoryError

from dkv.kv.commands import VALUE_BYTES_MOST

OWN = '{"format":"dkv-history","version":1}\n'
FORMATS = {
    "EDN": "{:process 0 :type :invoke :f :write :value %s}\n",
    "JSON": '{"process":0,"type":"invoke","f":"write","value":%s}\n',
    "own": OWN + '{"process":0,"type":"invoke","f":"write","value":%s,"time_s":0}\n',
    "history.txt": "0\t:invoke\t:write\t%s\n",
    "log": "INFO jepsen.util - 0\t:invoke\t:write\t%s\n",
    "CSV": "process,type,f,value\n0,invoke,write,%s\n",
}


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKEN_CHARACTERS_MAX", 100)
    monkeypatch.setattr(limits, "LINE_CHARACTERS_MAX", 400)


@pytest.mark.parametrize(
    "token", ["a" * 500, "1" * 500, '"' + "a " * 250 + '"', '"' + '\\" ' * 200], ids=lambda t: t[:3]
)
@pytest.mark.parametrize("form", [*FORMATS.values(), "%s"], ids=[*FORMATS, "none"])
def test_an_overlong_token_is_refused_with_its_line_number_and_the_limit(small: None, form: str, token: str) -> None:
    line = 1 + form.partition("%s")[0].count("\n")
    with pytest.raises(HistoryError, match=rf"line {line} has .* more than [14]00 characters, which is the limit"):
        files.parse((form % token).encode())


@pytest.mark.parametrize("name", ["EDN", "JSON"])
def test_a_single_line_history_is_limited_only_by_the_length_of_each_token(small: None, name: str) -> None:
    def history(characters: int) -> bytes:
        rows = [FORMATS[name].strip() % json.dumps("; [" + "a" * (size - 5)) for size in (*range(5, 99), characters, 5)]
        return f"[{','.join(rows)}]".encode()

    assert len(files.parse(history(100)).events) == 96
    with pytest.raises(HistoryError, match="which is the limit"):
        files.parse(history(102))


@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "gzip"])
@pytest.mark.parametrize("form", [*FORMATS.values(), "%s"], ids=[*FORMATS, "none"])
@pytest.mark.plain
def test_an_overlong_token_is_refused_before_the_rest_of_the_file_is_read(
    small: None, monkeypatch: pytest.MonkeyPatch, form: str, pack: Callable[[bytes], bytes]
) -> None:
    monkeypatch.setattr(files, "BLOCK_BYTES", 100)
    token = random.Random(1).randbytes(10_000).hex()
    no_text = b"\xff" * 10  # A reader that got this far would complain of the encoding.
    with pytest.raises(HistoryError, match="which is the limit"):
        files.parse(pack((form % token).encode() + no_text))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-32"])
@pytest.mark.parametrize("name", ["EDN", "JSON"])
@pytest.mark.plain
def test_a_history_on_one_line_is_read_wherever_a_block_ends(
    small: None, monkeypatch: pytest.MonkeyPatch, name: str, encoding: str
) -> None:
    rows = [FORMATS[name].strip() % '"a 🔑 \\" b"'] * 40
    for block_bytes in range(100, 130):
        monkeypatch.setattr(files, "BLOCK_BYTES", block_bytes)
        assert len(files.parse(f"[{','.join(rows)}]".encode(encoding)).events) == 40


def test_a_quote_in_an_edn_comment_or_character_literal_does_not_open_a_string(small: None) -> None:
    rows = FORMATS["EDN"] % 1 * 20
    assert len(files.parse(f'; 5" disk\n{rows}{FORMATS["EDN"] % (chr(92) + chr(34))}{rows}'.encode()).events) == 41


@pytest.mark.parametrize("form", FORMATS.values(), ids=FORMATS)
@pytest.mark.slow
def test_a_value_of_the_maximum_size_that_dkv_allows_can_be_parsed(form: str) -> None:
    value = "a" * VALUE_BYTES_MOST
    assert len(json.dumps("\0" * VALUE_BYTES_MOST)) < limits.TOKEN_CHARACTERS_MAX
    assert files.parse((form % f'"{value}"').encode()).events[0].value == value


@pytest.mark.parametrize("levels", [limits.LEVELS_MAX, 400, 900, 100_000])
@pytest.mark.parametrize("form", FORMATS.values(), ids=FORMATS)
def test_a_deeply_nested_value_is_checked_or_refused_for_exceeding_the_depth_limit(
    form: str, levels: int, tmp_path: Path
) -> None:
    invoke = form % ("[" * levels + "]" * levels)
    (tmp_path / "history").write_text(invoke + invoke.splitlines()[-1].replace("invoke", "ok") + "\n")
    verdict = checking.check_file(tmp_path / "history")
    assert verdict.judgement is not None or (levels > limits.LEVELS_MAX and limits.TOO_DEEP in verdict.trouble)


@pytest.mark.parametrize("steps", ["[:append 1 10] [:r 2%s]", "[:r 2%s]"])
def test_a_transaction_read_is_parsed_the_same_with_or_without_its_nil_placeholder(steps: str) -> None:
    rows = "{:process 0 :type :invoke :f :txn :value [%s]} {:process 0 :type :ok :f :txn :value [%s]}"
    short, long = (files.parse((rows % (steps % nil, steps % " [20]")).encode()) for nil in ("", " nil"))
    assert short.events == long.events


@pytest.mark.parametrize(
    "pattern",
    [limits.WHOLE_TOKENS, edn.TOKEN, files.EDN_START, jepsen.PREAMBLE],
    ids=["limits", "edn", "files", "jepsen"],
)
def test_possessive_regex_groups_match_the_same_spans_as_greedy_groups(pattern: re.Pattern[str]) -> None:
    greedy = re.compile(pattern.pattern.replace(")*+", ")*"), pattern.flags)
    assert greedy != pattern
    for text in map("".join, itertools.product('a "\\;\n[', repeat=5)):
        found, expected = pattern.match(text), greedy.match(text)
        assert (found and found.regs) == (expected and expected.regs), text


def test_a_number_of_more_than_4300_characters_is_refused() -> None:
    with pytest.raises(HistoryError, match="line 1: a number has more than 4,300 characters"):
        files.parse((FORMATS["EDN"] % ("1" * 5000)).encode())


@pytest.mark.parametrize("filler", "[ \n,")
def test_format_detection_stays_fast_on_a_million_characters_of_junk(filler: str) -> None:
    """Quadratic time would be hours, and end the test by its timeout."""
    with pytest.raises(HistoryError, match="not a history that can be read"):
        files.parse(f"{'x' * (filler == '[')}{filler * 1_000_000}x".encode())


@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a":', "}")], ids=["lists", "maps"])
def test_a_recursion_error_of_the_checker_is_blamed_on_the_history_only_if_a_value_exceeds_the_depth_limit(
    opening: str, closing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def checked(levels: int) -> checking.FileVerdict:
        (tmp_path / "history").write_text(FORMATS["own"] % f"{opening * levels}1{closing * levels}")
        return checking.check_file(tmp_path / "history")

    # The depth at which the checker really overflows depends on the interpreter and its stack.
    monkeypatch.setattr(checking, "judge", Mock(side_effect=RecursionError))
    assert checked(limits.LEVELS_MAX + 1).trouble == limits.TOO_DEEP
    with pytest.raises(RecursionError):
        checked(limits.LEVELS_MAX)
