"""The table of each event's stall by request name. Pure."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from dkv_harness.results import fleet_rows, wording
from dkv_harness.results.event_result import EventResult
from dkv_harness.results.event_table import TITLE_MAX
from dkv_harness.results.request_log import title_of

NAMES_MAX = 6
"""The maximum number of request names that are shown.

More columns would not fit a terminal, and more lines in a chart could not be distinguished.
"""
NAME_CHARACTERS_MAX = 20


def are_worth_showing(names: Collection[str]) -> bool:
    """Whether a breakdown by request name is useful for these ``names``.

    It is not if there is only one name. Nor is it if all names belong to dkv's key-value users, whose results are
    already shown as reads and writes.
    """
    return len(names) > 1 and not all(name.rpartition(" ")[2].startswith("kv:") for name in names)


def of_rows(rows: Sequence[EventResult]) -> list[dict[str, float]]:
    """Return each row's stalls in ms, keyed by request title. The same route has the same title in all rows."""
    routes = {route for row in rows for route in row.stalls_ms if route[0]}
    return [{title_of(route, routes): ms for route, ms in row.stalls_ms.items() if route in routes} for row in rows]


def stall_ms(by_name_ms: Mapping[str, float], title: str, *, has_fleet: bool) -> float | None:
    """Return one title's stall in a row, or None if it was not measured."""
    return fleet_rows.stall_ms(by_name_ms, title, title.removeprefix(f"{fleet_rows.METHOD} ") if has_fleet else "")


def shown_names(rows: Iterable[Mapping[str, float]]) -> list[str]:
    """Return the names with the longest stalls in alphabetical order, or none if they are not worth showing."""
    longest_ms: dict[str, float] = {}
    for row in rows:
        for name, stall_ms in row.items():
            longest_ms[name] = max(stall_ms, longest_ms.get(name, 0))
    if not are_worth_showing(longest_ms):
        return []
    return sorted(sorted(longest_ms, key=lambda name: (-longest_ms[name], name))[:NAMES_MAX])


def grid(rows: Sequence[EventResult]) -> list[list[str]]:
    """Return the headings and a row for each window that has requests. It is empty if there is nothing to show."""
    stalls_ms = of_rows(rows)
    names = shown_names(stalls_ms)
    if not names or len(rows) < 2:
        return []
    cells = [["stall by name", *(wording.truncated(name, NAME_CHARACTERS_MAX) for name in names)]]
    for number, (row, own_ms) in enumerate(zip(rows, stalls_ms, strict=True)):
        if own_ms:
            title = f"{number or ' '}  {wording.truncated(row.window.title, TITLE_MAX)}"
            cells.append([title, *(wording.duration(own_ms[n]) if n in own_ms else wording.NOTHING for n in names)])
    return cells
