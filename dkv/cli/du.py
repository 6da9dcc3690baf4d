"""``dkv du``: shows which folders take the store's memory.

The pages of all Raft groups come in the order of the folders' names. They are merged as they arrive, so the command's
memory does not grow with the number of folders.
"""

import heapq
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import click
import msgspec

from dkv.cli.commands import Amount, Options, client_command, print_json, print_line, table_text, write_text
from dkv.cli.new_routes import NewRoutes
from dkv.notation import counted, quoted
from dkv.protocol import du
from dkv.protocol.du import SizesPage
from dkv.runtime.memory import format_size
from dkv.slots import HOME

ROWS: Final = 20


class FolderUse(msgspec.Struct, gc=False):
    """The keys of a folder and its memory, of which the versions of kept keys take ``history_bytes``."""

    name: str
    keys: int = 0
    memory_bytes: int = 0
    history_bytes: int = 0

    def add(self, other: FolderUse) -> None:
        self.keys += other.keys
        self.memory_bytes += other.memory_bytes
        self.history_bytes += other.history_bytes


class PrefixUse(msgspec.Struct):
    """The result of ``dkv du``: the ``total``, the largest ``folders``, and how many there are in all."""

    total: FolderUse
    folders: list[FolderUse]
    folder_count: int


@client_command("du", timeout_help="The timeout of each page. [5s]")
@click.argument("prefix", default="")
@click.option("--limit", type=click.IntRange(min=1), default=ROWS, metavar="COUNT", help=f"The rows to show. [{ROWS}]")
def du_command(options: Options, prefix: str, limit: int) -> None:
    """Show the keys and memory of each folder one level below PREFIX, largest first.

    A folder ends at / or :, and a key in no folder has a row of its own. Memory is the estimate that the quota uses,
    for one copy of the data. It includes the history of kept keys, and not locks. The keys are read page by page, so
    the result is not of one moment, and keys that move between groups meanwhile may be missed or counted twice.

    \b
    Examples:
      dkv du
      dkv du cache/ --limit 5
      dkv du user: -o json
    """
    with NewRoutes(options) as routes:
        use = largest(prefix, _read_groups(routes, prefix), limit)
    if options.json:
        print_json(use)
        return
    print_line(_headline(use.total))
    if use.folders:
        rows = [_row(folder, use.total) for folder in use.folders]
        write_text(table_text(rows, color=options.color, shortened=("name",)))
    if others := use.folder_count - len(use.folders):
        others_bytes = use.total.memory_bytes - sum(folder.memory_bytes for folder in use.folders)
        print_line(f"… and {others:,} more, with {format_size(others_bytes)}; --limit shows them.")


def largest(prefix: str, parts: Iterable[Iterable[FolderUse]], limit: int) -> PrefixUse:
    """Add up ``parts``, each of which is in the order of its names, and keep the ``limit`` largest folders."""
    use = PrefixUse(FolderUse(prefix), [], 0)
    name_of = attrgetter("name")

    def folders() -> Iterator[FolderUse]:
        for name, pieces in groupby(heapq.merge(*parts, key=name_of), name_of):
            folder = FolderUse(name)
            for piece in pieces:
                folder.add(piece)
            use.total.add(folder)
            use.folder_count += 1
            yield folder

    use.folders = heapq.nlargest(limit, folders(), key=attrgetter("memory_bytes"))
    return use


def _read_groups(routes: NewRoutes, prefix: str) -> list[Iterator[FolderUse]]:
    def page(group: int, token: str, of_history: bool) -> SizesPage:
        query: dict[str, str | int] = {"prefix": prefix, "group": group, "token": token, "history": int(of_history)}
        return routes.get(du.PATH, query, SizesPage)

    def read(group: int, of_history: bool) -> Iterator[FolderUse]:
        token: str | None = ""
        while token is not None:
            reply = page(group, token, of_history)
            token = reply.next
            for size in reply.sizes:
                keys, history_bytes = (0, size.memory_bytes) if of_history else (size.count, 0)
                yield FolderUse(size.name, keys, size.memory_bytes, history_bytes)

    groups = page(HOME, "", True).groups
    return [read(group, of_history) for group in groups for of_history in (False, True)]


def _headline(total: FolderUse) -> str:
    where = f" under {quoted(total.name)}" if total.name else ""
    text = f"{format_size(total.memory_bytes)} in {counted(total.keys, 'key')}{where}"
    if not total.history_bytes:
        return text
    return (
        f"{text}, of which the history takes {format_size(total.history_bytes)} ({_share(total.history_bytes, total)})"
    )


def _row(folder: FolderUse, total: FolderUse) -> dict[str, Any]:
    row = {
        "name": folder.name,
        "keys": Amount(f"{folder.keys:,}"),
        "memory": Amount(format_size(folder.memory_bytes)),
        "share": _share(folder.memory_bytes, total),
    }
    if total.history_bytes:
        row["history"] = Amount(format_size(folder.history_bytes))
    return row


def _share(size_bytes: int, total: FolderUse) -> Amount:
    return Amount(f"{size_bytes / total.memory_bytes:.0%}")
