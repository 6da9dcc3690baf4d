"""``top`` draws each ``Dashboard`` on the terminal, until q or Ctrl-C."""

import asyncio
import os
import shutil
import sys
import termios
import tty
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager, suppress
from datetime import datetime
from textwrap import wrap

import msgspec
from rich.cells import cell_len
from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from dkv.notation import counted
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.views import placement
from dkv_harness.cluster.views.columns import CELLS, padded, service_lines
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import Refused, UsageError
from dkv_harness.live.dashboard import Card, Condition, Dashboard, rate
from dkv_harness.live.meters import Route
from dkv_harness.live.monitor import Adapted, dashboards
from dkv_harness.live.polls import KEPT_S, Gap, overlaps
from dkv_harness.runtime import signals
from dkv_harness.runtime.terminal import duration

# ---- the table of nodes: a row for each, with its log and its leaderships drawn beside its figures


TERM_STYLES = ("cyan", "blue", "green", "bright_blue")
"""The colours in which Raft terms are shown. Successive terms cycle through them.

A node that is still in an older term thus stands out. Red and yellow are not used, because they indicate a node's
health.
"""
CONDITION_STYLE = {Condition.IMPAIRED: "yellow", Condition.FAILING: "red"}
SYMBOLS = {"killed": "×", "dead": "×", "stopped": "■", "paused": "‖", "running": "▲", "members": "+"}
"""The symbol that marks each kind of event in a node's row of the timeline."""
WIDE = 96
"""The minimum terminal width, in columns, at which ``top`` draws a bar for each node's Raft log."""
LOG = 14
TIMELINE_MIN = 12
_NARROW = ("name", "state", "role", "gossip", "term", "lag")
_COLUMNS = (*_NARROW, "applied", "cpu")
_TITLES = {"name": "node"}


def table(dashboard: Dashboard, width: int, rows_max: int) -> list[Text]:
    """Return the lines of the table of nodes: a header, a row for each node, and the recent periods without a leader.

    If not all nodes fit into ``rows_max``, the leader is shown first, then the unhealthy nodes, and then the leaders of
    Raft groups.
    """
    urgent = sorted(
        dashboard.cards, key=lambda card: (card.role != "leader", card.standing is Condition.WELL, not card.leads)
    )
    shown = [card for card in dashboard.cards if card in urgent[:rows_max]]
    hidden = urgent[rows_max:]
    columns = _COLUMNS if width >= WIDE else _NARROW
    cells = {_TITLES.get(name, name): [visible(CELLS[name](card)) for card in shown] for name in columns}
    sizes = {title: max(map(cell_len, (title, *column))) for title, column in cells.items()}
    log = LOG if width >= WIDE else 0
    timeline = max(TIMELINE_MIN, width - sum(sizes.values()) - 2 * len(sizes) - (log + 2 if log else 0))
    whose = "group 1" if dashboard.placement else "leader"
    head = ["  ".join(padded(title, title, sizes) for title in cells), f"{whose}, {KEPT_S / 60:g} minutes"]
    lines = [Text("  ".join([head[0], *([f"{'log':<{log}}"] if log else []), head[1]]), "dim")]
    for row, card in enumerate(shown):
        line = Text("  ".join(padded(title, column[row], sizes) for title, column in cells.items()))
        line.stylize(CONDITION_STYLE.get(card.standing) or term_style(card.term or 0))
        if card.leads:
            line.stylize("bold reverse")
        drawn = [_log(dashboard, card, log)] if log else []
        lines.append(Text("  ").join([line, *drawn, _timeline(dashboard, card, timeline)]))
    if hidden:
        conditions = ", ".join(f"{count} {each}" for each, count in Counter(card.standing for card in hidden).items())
        lines.append(Text(f"… and {counted(len(hidden), 'node')} more: {conditions}", "dim"))
    return lines + _gaps(dashboard)


def visible(text: str) -> str:
    """Replace each unprintable character by U+FFFD. Names and reasons come from gossip and cannot be trusted."""
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)


def term_style(term: int) -> str:
    """Return the colour of a term."""
    return TERM_STYLES[term % len(TERM_STYLES)]


def _log(dashboard: Dashboard, card: Card, size: int) -> Text:
    """Draw a node's log on an axis that all nodes share: ``█`` applied, ``▒`` committed, ``░`` appended.

    ``▌`` marks the checkpoint.
    """
    if card.term is None:
        return Text(" " * size)
    low = min(other.first for other in dashboard.cards if other.term is not None)
    high = max(other.last for other in dashboard.cards)
    cells = []
    for number in range(size):
        index = low + (high - low) * (number + 0.5) / size
        kind = "█" if index <= card.applied else "▒" if index <= card.commit else "░" if index <= card.last else " "
        cells.append(" " if index < card.first else kind)
    if card.checkpoint > low:
        cells[min(size - 1, int((card.checkpoint - low) / max(1, high - low) * size))] = "▌"
    return Text("".join(cells), term_style(card.term))


def _timeline(dashboard: Dashboard, card: Card, size: int) -> Text:
    step_s = KEPT_S / size
    begin_s = dashboard.at_s - KEPT_S
    cells = []
    for number in range(size):
        since_s = begin_s + number * step_s
        is_watched = any(overlaps(since_s, since_s + step_s, period) for period in dashboard.watched)
        cells.append(("·" if is_watched else " ", "dim"))
    for leadership in dashboard.reigns:
        if leadership.leader == card.name:
            first, last = (int((at_s - begin_s) / step_s) for at_s in (leadership.since_s, leadership.until_s))
            for number in range(max(0, first), min(size - 1, last) + 1):
                cells[number] = ("━", term_style(leadership.term))
    for event in dashboard.happenings:
        if event.node == card.name and event.kind in SYMBOLS and event.at_s >= begin_s:
            cells[min(size - 1, int((event.at_s - begin_s) / step_s))] = (SYMBOLS[event.kind], "bold")
    return Text.assemble(*cells)


def _gaps(dashboard: Dashboard) -> list[Text]:
    gaps = ", ".join(
        f"{_length(gap)} ({dashboard.at_s - gap.until_s:.0f} s ago)" for gap in reversed(dashboard.gaps[-4:])
    )
    return [Text(f"without a leader: {gaps}", "red" if dashboard.gaps[-1].open else "dim")] if gaps else []


def _length(gap: Gap) -> str:
    """Format the length of a period without a leader.

    If no poll fell into that period, only an upper bound is known, which is shown with ``<``. A lower bound has ``>``.
    """
    bound = "> " if gap.is_partial else "" if gap.seen else "< "
    return f"{bound}{duration(gap.until_s - gap.since_s)}"


# ---- the whole frame


HEALTH_STYLE = {"healthy": "bold green", "degraded": "bold yellow"}
"""Maps the cluster's health, such as "healthy", to the style of the headline. Any unlisted health is shown in red."""
DIM = "dim"
BAD = "bold red"
LINKS = "bold magenta"
KIND_STYLE = {
    "killed": "red",
    "dead": BAD,
    "paused": "yellow",
    "leader": "cyan",
    "links": "magenta",
    "trouble": "yellow",
}
ROUTES_MAX = 4
DISAGREEMENTS_MAX = 3
BROKEN_MIN = 2
AROUND = 12
"""The number of terminal rows that are reserved for everything but the table of nodes."""
BELOW_GROUPS = 10
"""The number of terminal rows that the table of Raft groups must leave free.

They are needed for that table's header and legend, and for the sections below it.
"""
MOVES_MAX = 2
FOOT = "q ends · `dkv-harness ui` shows the same as a page, with controls"


def frame(dashboard: Dashboard, width: int, height: int) -> list[Text]:
    """Lay out a dashboard in at most ``height`` lines of ``width`` columns. The last line says how to quit.

    The most important parts are at the top, and are the last to be dropped if space is short. They are the headline,
    the table of nodes, and any disagreements among the nodes. The list of recent events gets the remaining lines.
    """
    style = HEALTH_STYLE.get(dashboard.health, BAD)
    lines = [Text(line, style) for line in folded(dashboard.headline, width)]
    broken = [line for sentence in dashboard.broken for line in wrap(sentence, width)]
    room = max(BROKEN_MIN, height // 8)
    if len(broken) > room:
        names = wrap(f"… all faults: {', '.join(dashboard.fault_names)}", width)
        broken = [*broken[: max(0, room - len(names))], *names]
    lines += [Text(line, LINKS) for line in broken]
    lines.append(Text())
    if dashboard.cards:
        lines += table(dashboard, width, max(1, height - AROUND))
        lines += _services(dashboard)
        lines += _groups(dashboard, max(1, height - len(lines) - BELOW_GROUPS))
        lines += [Text(), *_clients(dashboard), *_disagreements(dashboard, width), Text()]
    lines = [*lines, *_feed(dashboard, width)][: height - 1]
    lines.append(Text(FOOT, DIM))
    for line in lines:
        line.plain = visible(line.plain)
        line.truncate(width, overflow="ellipsis")
    return lines


def folded(text: str, width: int) -> Iterator[str]:
    """Break a long headline into lines at its `` · `` separators, and between words where that is not enough."""
    line = ""
    for part in text.split(" · "):
        if line and cell_len(line) + cell_len(part) + 3 > width:
            yield from wrap(line, width)
            line = part
        else:
            line = f"{line} · {part}" if line else part
    yield from wrap(line, width)


def _services(dashboard: Dashboard) -> list[Text]:
    if not dashboard.services:
        return []
    head, *rows = service_lines(dashboard.services)
    styles = (
        "" if service.state == "running" else KIND_STYLE.get(service.state, DIM) for service in dashboard.services
    )
    return [Text(), Text(head, DIM), *map(Text, rows, styles)]


def _groups(dashboard: Dashboard, rows_max: int) -> list[Text]:
    """Return the lines about the Raft groups.

    If not all fit, those without a leader are shown first, and then those that can lose the fewest nodes.
    """
    if (shown := dashboard.placement) is None:
        return []
    head, *rows = placement.lines(shown, (card.name for card in dashboard.cards))
    urgent = sorted(shown.groups, key=lambda group: (group.leader is not None, group.can_lose))[:rows_max]
    lines = [Text(), Text(head, DIM)]
    for group, row in zip(shown.groups, rows, strict=True):
        if group in urgent:
            lines.append(Text(row, "" if group.leader and group.can_lose >= 0 else "red"))
    more = f"… and {counted(len(rows) - rows_max, 'group')} more · " if len(rows) > rows_max else ""
    moving = [Text(sentence, "cyan") for sentence in shown.moving[:MOVES_MAX]]
    return [*lines, Text(more + placement.legend(shown), DIM), *moving]


def _clients(dashboard: Dashboard) -> list[Text]:
    rows = dashboard.traffic.routes
    if not rows and not dashboard.adapted:
        return [Text("no client requests at the moment", DIM)]
    return [_route(row) for row in rows[:ROUTES_MAX]]


def _route(row: Route) -> Text:
    pace = row.pace
    line = Text(f"{row.route:<14} {rate(pace.per_s):>8}")
    if pace.p50_s is not None and pace.p99_s is not None:
        line.append(f"  p50 {duration(pace.p50_s):>7}  p99 {duration(pace.p99_s):>7}")
    for answers in row.answers:
        line.append(f"  {answers.method} {answers.code} {rate(answers.per_s)}", BAD if answers.code >= "500" else DIM)
    return line


def _disagreements(dashboard: Dashboard, width: int) -> list[Text]:
    lines = [line for text in dashboard.disagreements[:DISAGREEMENTS_MAX] for line in wrap(text, width)]
    agreement = [] if dashboard.adapted else [Text("no disagreement among the nodes", DIM)]
    return [Text(line, BAD) for line in lines] or agreement


def _feed(dashboard: Dashboard, width: int) -> Iterator[Text]:
    """Yield the lines of the list of recent events, newest first, each event with its time."""
    for event in reversed(dashboard.happenings):
        at = clock(event.at_s)
        for line in wrap(event.text, max(1, width - len(at) - 2)):
            yield Text.assemble((at, DIM), "  ", (line, KIND_STYLE.get(event.kind, "")))
            at = " " * len(at)


def clock(at_s: float) -> str:
    """Format a time as the local time of day."""
    return datetime.fromtimestamp(at_s).strftime("%H:%M:%S")


SIZE = (100, 30)
"""The size of a frame, as (columns, rows), if there is no terminal."""
COUNTED_S = 2.5
"""How long ``top --once`` waits, so that every node's counters are read twice and a throughput can be computed."""


def top(run_dir: RunDir, view: View, adapter: Adapted, *, once: bool) -> None:
    """Run ``dkv-harness top``: print one frame, or redraw every second until q or Ctrl-C."""
    if once and run_dir.supervisor_pid() is None:
        raise Refused(f"no cluster is running in {run_dir.path}: `dkv-harness up` starts one")
    if not once and not view.as_json and not sys.stdout.isatty():
        raise UsageError(
            "top needs a terminal; without one, use `top --once` to print the screen once, or `-o json top` to print "
            "JSON every second"
        )
    with suppress(KeyboardInterrupt):
        signals.run((_once if once else _follow)(dashboards(run_dir, adapter), view))


async def _once(shown: AsyncGenerator[Dashboard], view: View) -> None:
    """Print one frame, as soon as there are two readings of the counters to compute rates from."""
    async with aclosing(shown):
        first = await anext(shown)
        dashboard = await anext(later async for later in shown if later.at_s - first.at_s > COUNTED_S)
    if view.as_json:
        print(msgspec.json.encode(dashboard).decode())
        return
    size = shutil.get_terminal_size(SIZE)
    Console(highlight=False, width=size.columns).print(Group(*frame(dashboard, *size)))


async def _follow(shown: AsyncGenerator[Dashboard], view: View) -> None:
    ended = asyncio.Event()
    drawing = asyncio.ensure_future(_print(shown) if view.as_json else _draw(shown))
    waiting = asyncio.ensure_future(ended.wait())
    with _keys(ended):
        await asyncio.wait({drawing, waiting}, return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    drawing.cancel()
    with suppress(asyncio.CancelledError):
        await drawing


async def _draw(shown: AsyncGenerator[Dashboard]) -> None:
    console = Console(highlight=False)
    with Live(console=console, screen=True, auto_refresh=False) as live:
        async with aclosing(shown):
            async for dashboard in shown:
                live.update(Group(*frame(dashboard, *console.size)), refresh=True)


async def _print(shown: AsyncGenerator[Dashboard]) -> None:
    async with aclosing(shown):
        async for dashboard in shown:
            print(msgspec.json.encode(dashboard).decode(), flush=True)


@contextmanager
def _keys(ended: asyncio.Event) -> Iterator[None]:
    """A context manager that sets the event ``ended`` as soon as the user presses q, without waiting for Enter."""
    if not sys.stdin.isatty():
        yield
        return
    loop = asyncio.get_running_loop()
    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)

    def hear() -> None:
        if os.read(descriptor, 1) in (b"q", b"Q", b""):
            ended.set()

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, hear)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)
