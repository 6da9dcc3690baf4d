"""How ``dkv history show`` prints changes, and how times are read and written."""

import re
import time
from datetime import UTC, datetime, timedelta

import click
import pytest
from msgspec.structs import replace
from rich.cells import cell_len

from dkv.cli.change_output import KEYS_SHOWN, REQUESTS_SHOWN, lines_of, narrowed
from dkv.cli.commands import PIPE_WIDTH
from dkv.cli.moments import Moment
from dkv.client import Change
from dkv.notation import duration_text, local_text
from dkv.protocol.changes import changed_value

TIME = datetime(2027, 1, 5, 2, 12, 7, 481516, UTC)


@pytest.fixture(autouse=True)
def _one_hour_east():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1")
        time.tzset()
        yield
    time.tzset()


def change(key, old, new, *, age_s=0, author="ann", ttl_ms=0) -> Change:
    before = None if old is None else changed_value(old, 1, 0)
    after = None if new is None else changed_value(new, 2, ttl_ms)
    kind = "delete" if new is None else "set"
    return Change(key, TIME - timedelta(seconds=age_s), author, kind, before, after, 2, 0, 0, None)


def shown(*changes: Change, width: int = 80, is_short: bool = False) -> list[str]:
    return list(lines_of(changes, len(changes), width, is_short=is_short))


def test_the_changes_of_one_request_share_a_heading():
    assert shown(
        change("c/a", "1", None),
        change("c/long", b"\xff", None),
        change("c/a", None, "(none)", age_s=60, author="10.0.0.7", ttl_ms=1500),
    ) == [
        "2027-01-05T03:12:07.481516+01:00  ann  deleted 2 keys",
        '  c/a     "1" -> (deleted)',
        '  c/long  b"\\xff" -> (deleted)',
        "2027-01-05T03:11:07.481516+01:00  10.0.0.7",
        '  c/a     (none) -> "(none)" (ttl 1.5s)',
    ]


@pytest.mark.parametrize("text", ["\x1b[2J\n\u202e" * 90, "漢字🟢" * 90, "x" * 5000, "[bold]x"])
@pytest.mark.parametrize("width", [60, 80, 133])
def test_any_text_stays_text_and_fits_the_terminal(text, width):
    lines = shown(change(text, text, f"new{text}", author=text), width=width)
    assert all(line.isprintable() and cell_len(line) <= width for line in lines), lines


def test_long_values_are_shown_where_they_differ():
    start = '{"padding": "' + "x" * 200
    (_, line) = shown(change("c/a", f'{start}", "checkout": true}}', f'{start}", "checkout": false}}'))
    assert line == '  c/a  "...ckout": true}" -> "...ckout": false}"'


@pytest.mark.parametrize("kind", [str, str.encode])
def test_values_of_any_length_are_narrowed_to_their_first_difference(kind):
    long = change("c/a", *(kind(f"{'x' * 50_000} size: {size} {'y' * 50_000}") for size in (10, 99)))
    narrow = narrowed(long)
    assert len(narrow.old.value) + len(narrow.new.value) <= PIPE_WIDTH
    assert shown(narrow) == shown(long)
    assert re.fullmatch(r'  c/a  b?"...x size: 10 y+... -> b?"...x size: 99 y+...', shown(long)[1])


@pytest.mark.parametrize(("beginning", "end"), [("x" * 1024, "-> (too long to compare)"), ("x" * 999 + "y", 'xy..."')])
def test_a_truncated_value_is_compared_only_if_its_beginning_differs(beginning, end):
    truncated = replace(change("c/a", "x" * 2000, ""), new=changed_value(beginning, 2, 0, truncated=True))
    assert shown(truncated)[1].endswith(end)


def test_a_limit_does_not_make_a_part_of_a_request_look_like_all_of_it():
    changes = [*(change(f"c/{number}", "v", None) for number in range(3)), change("c/a", "1", "2", age_s=1)]
    heading, _, *rest = lines_of(changes, 4, 80, is_short=False, limit=1)
    assert heading.endswith("deleted 3 keys")
    assert rest == ["  and 2 more keys", "and 1 older change: use --limit 4 to see all"]


def test_a_terminal_gets_the_newest_changes_and_is_told_how_to_get_the_others():
    deletion = [change(f"c/{number}", "v", None) for number in range(50)]
    lines = shown(*deletion, *(change("c/a", "1", "2", age_s=age_s) for age_s in range(1, 31)), is_short=True)
    assert lines[0].endswith("deleted 50 keys")
    assert lines[KEYS_SHOWN + 1] == "  and 40 more keys"
    assert lines[-1] == f"and {31 - REQUESTS_SHOWN} older changes: use --limit 80 to see all"


@pytest.mark.parametrize(
    "text", ["2027-01-05T03:12:07.481516", "2027-01-05 02:12:07.481516Z", "2027-01-04T21:12:07.481516-05:00"]
)
def test_a_time_without_a_zone_is_local_and_a_printed_time_is_read_back_exactly(text):
    assert Moment().convert(text, None, None) == Moment().convert(local_text(TIME), None, None) == TIME


def test_an_age_counts_back_from_now():
    before = datetime.now(UTC)
    assert before <= Moment().convert("1h30m", None, None) + timedelta(minutes=90) <= datetime.now(UTC)


@pytest.mark.parametrize("text", ["", "10", "-5m", "03:12", "yesterday", "9999999999d", "0001-01-01T00:00"])
def test_other_text_is_no_time(text):
    with pytest.raises(click.BadParameter, match="an age such as 10m"):
        Moment().convert(text, None, None)


def test_a_retention_is_shown_in_its_largest_whole_unit():
    assert [duration_text(each) for each in (1.5, 90, 120, 7200, 30 * 86400)] == ["1.5s", "90s", "2m", "2h", "30d"]
