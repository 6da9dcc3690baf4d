"""``dkv top``: shows which clients, commands, keys and folders cause the load."""

import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import click

from dkv.cli.commands import (
    PIPE_WIDTH,
    Amount,
    Options,
    client_command,
    is_terminal,
    print_json,
    table_text,
    visible,
    write_text,
)
from dkv.cli.new_routes import NewRoutes
from dkv.errors import DkvError
from dkv.notation import counted
from dkv.protocol import top
from dkv.protocol.top import ClientRates, RequestRates, TopSample, busiest_clients
from dkv.runtime.command_line import Time
from dkv.runtime.memory import format_size

ROWS: Final = 10
"""The default number of rows in each table."""

WIDE: Final = 110
"""From this width on, the tables have room for reads and writes."""

REPLY_S: Final = top.ANSWER_S + 2.0
"""The default time that a node gets for its reply, on top of the sample's time."""

RETRY_S: Final = 1.0
"""The pause after a sample that no node could take."""

_TEXT_COLUMNS: Final = ("client", "token", "address", "key", "folder")
_CLEAR_SCREEN: Final = "\x1b[H\x1b[J"


@client_command("top", timeout_help=f"How long to wait for a sample after its --time is over. [{REPLY_S:g}s]")
@click.option(
    "--time",
    "time_s",
    type=Time(top.TIME_S_MIN, top.TIME_S_MAX),
    default=top.TIME_S,
    help=f"How long each sample takes. [{top.TIME_S:g}s]",
)
@click.option(
    "--limit",
    type=click.IntRange(1, top.ROWS_MAX),
    metavar="COUNT",
    help=f"The rows of each table. JSON has all. [{ROWS}, or what fits the screen]",
)
@click.option("--once", is_flag=True, help="Print one sample and end, also in a terminal.")
def top_command(options: Options, time_s: float, limit: int | None, once: bool) -> None:
    """Show which clients, commands, keys and folders cause the load. It needs an admin's token.

    A terminal shows one sample of all nodes after another, until Ctrl-C. A pipe, or -o json, gets one sample. The nodes
    sample only for --time, and leave out requests that do not use the store, such as /status.

    A client is its User-Agent, its token's name and its address. The last rows of its table are the clients with the
    most connections and watches. A folder ends at a key's first / or :. Bytes are those of bodies and replies, without
    the events of watches. A missing key or a failed condition is no error.

    Commands are counted exactly. Among thousands of keys or clients the counts are estimates, as are the keys of large
    batches.

    \b
    Examples:
      dkv top
      dkv top --time 10s --once
      dkv top -o json | jq '.keys[0]'
    """
    with NewRoutes(options) as routes:

        def sample() -> TopSample:
            return routes.get(top.PATH, {"time": f"{time_s:g}"}, TopSample, time_s + (options.timeout or REPLY_S))

        if options.json:
            print_json(sample())
        elif once or not is_terminal():
            width = shutil.get_terminal_size().columns if is_terminal() else PIPE_WIDTH
            write_text(sample_text(sample(), limit or ROWS, width, color=options.color))
        else:
            write_text(f"Sampling for {time_s:g} s; Ctrl-C ends.\n")
            with suppress(KeyboardInterrupt):
                _show_live(sample, limit, color=options.color)


def _show_live(sample: Callable[[], TopSample], limit: int | None, *, color: bool) -> None:
    """Show one sample after another. Once there has been one, an outage is shown and waited out."""
    text = _fitted(sample(), limit, color=color)
    while True:
        write_text(_CLEAR_SCREEN + text)
        try:
            text = _fitted(sample(), limit, color=color)
        except DkvError as error:
            if not error.retryable:
                raise
            text = f"No sample; trying again. {visible(error.message)}\n"
            time.sleep(RETRY_S)


def _fitted(sample: TopSample, limit: int | None, *, color: bool) -> str:
    """Return the sample's text with ``limit`` rows in each table, or else with as many as fit the screen."""
    width, height = shutil.get_terminal_size()
    notes = sum(len(line) // width + 1 for line in (_headline(sample), *_notes(sample)))
    lengths = [len(table) for table in (sample.clients, sample.commands, sample.keys, sample.folders) if table]
    free_lines = height - 1 - notes - 2 * len(lengths)  # Each table has a blank line and a heading.
    fitting = [rows for rows in range(1, height) if sum(min(rows, length) for length in lengths) <= free_lines]
    return sample_text(sample, limit or max(fitting, default=1), width, color=color)


def sample_text(sample: TopSample, rows_max: int, width: int, *, color: bool) -> str:
    """Return the headline, the notes, and the tables that are not empty."""
    is_wide = width >= WIDE
    holders_max = rows_max // 4
    clients = busiest_clients(sample.clients, rows_max - holders_max, holders_max)
    tables = [[_client_row(client, is_wide) for client in clients]]
    for heading, rows in (("command", sample.commands), ("key", sample.keys), ("folder", sample.folders)):
        tables.append([{heading: row.name, **_rate_cells(row, is_wide)} for row in rows[:rows_max]])
    lines = "".join(f"{visible(line)}\n" for line in (_headline(sample), *_notes(sample)))
    texts = [table_text(table, color=color, shortened=_TEXT_COLUMNS, has_rule=False) for table in tables if table]
    return "\n".join([lines, *texts])


def _headline(sample: TopSample) -> str:
    total = sample.total
    members = len(sample.nodes) + len(sample.missing)
    nodes = f"{len(sample.nodes)} of {members} nodes" if sample.missing else counted(members, "node")
    return (
        f"{_rate(total.requests_per_s)} requests/s, {_rate(total.errors_per_s)} errors/s, "
        f"{format_size(round(total.bytes_per_s))}/s at {nodes}, over {sample.time_s:.1f} s"
    )


def _notes(sample: TopSample) -> Sequence[str]:
    notes = [f"{each.node} is missing: {each.reason}." for each in sample.missing]
    if sample.uncounted_per_s:
        notes.append(f"Estimate: a client, key or folder may lack up to {_rate(sample.uncounted_per_s)} requests/s.")
    return notes


def _client_row(client: ClientRates, is_wide: bool) -> dict[str, Any]:
    who = {"client": client.name or "-", "token": client.token or "-", "address": client.address or "-"}
    return who | _rate_cells(client, is_wide) | {"conns": client.connections, "watches": client.watches}


def _rate_cells(rates: RequestRates, is_wide: bool) -> dict[str, Any]:
    cells = {"req/s": _rate(rates.requests_per_s)}
    if is_wide:
        cells |= {"reads/s": _rate(rates.reads_per_s), "writes/s": _rate(rates.writes_per_s)}
    return cells | {"err/s": _rate(rates.errors_per_s), "bytes/s": Amount(format_size(round(rates.bytes_per_s)))}


def _rate(per_s: float) -> Amount:
    return Amount(f"{per_s:.1f}" if 0 < per_s < 10 else f"{per_s:,.0f}")
