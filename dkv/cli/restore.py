"""The commands ``dkv restore`` and ``dkv recover``, which prepare the data directory of a node that is not running.

``dkv.backup`` does the work. Every client command imports this file, so modules that only a node needs are imported
lazily.
"""

import shlex
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from dkv.cli.backup import path_or_pipe, reading, working
from dkv.cli.commands import Unwritten, complain, print_json, print_line, print_rows
from dkv.errors import ClientExit, FatalError, StartupError, exit_codes
from dkv.notation import counted, quoted
from dkv.protocol.backup_format import BadBackup
from dkv.runtime.command_line import output_option
from dkv.slots import HOME
lazy from dkv.backup import recover, restore
lazy from dkv.backup.restore import Founded
lazy from dkv.backup.survivors import Survivors, survivors_in
lazy from dkv.cluster.identity import why_replaced
lazy from dkv.config import NAME
lazy from dkv.config_files import data_directory
lazy from dkv.kv.blocks import BadBlocks
lazy from dkv.raft.contracts import CheckpointCorrupt, DiskFull

_AFTER_RESTORE = (
    "If its --join names a running node of the original cluster, this node yields: it serves nothing.",
    "To test the backup, leave --join out. To replace the original, stop all its nodes first.",
    "Start the first node, then let the others --join with empty directories:",
)
_AFTER_RECOVERY = ("Start its first node with your usual flags, then let the others --join with empty directories:",)


def offline_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    return [_restore, _recover]


class _DataDirectory(click.Path):
    """A path in which ``~`` is expanded as by ``dkv serve``. A shell does not expand it in ``--data-dir=~/n1``."""

    def convert(self, value: Any, parameter: click.Parameter | None, context: click.Context | None) -> Any:
        try:
            return super().convert(data_directory("--data-dir", str(value)), parameter, context)
        except StartupError as error:
            raise click.UsageError(str(error), context) from None


_DIRECTORY = _DataDirectory(file_okay=False, path_type=Path)
_above = click.option(
    "--revision-above",
    "above",
    type=click.IntRange(min=0),
    default=0,
    metavar="REVISION",
    help="Start new revisions and fencing tokens above this number. They always start at least a billion above "
    "the old ones, so that none is used twice.",
)
_partial = click.option("--partial", is_flag=True, help="Continue even if keys or log entries may be missing.")


@click.command("restore", epilog=exit_codes("dkv"))
@click.argument("sources", metavar="FILE", nargs=-1, required=True, type=click.Path(readable=False, allow_dash=True))
@click.option(
    "--data-dir", type=_DIRECTORY, required=True, metavar="DIR", help="An empty directory; created if missing."
)
@click.option(
    "--id",
    "name",
    default="n1",
    show_default=True,
    metavar="NAME",
    help="The name of the node that will use the directory.",
)
@_partial
@_above
@output_option
def _restore(
    sources: tuple[str, ...], data_dir: Path, name: str, partial: bool, above: int, output: str | None
) -> None:
    """Create the first node of a new cluster from the backup FILE.

    Restore on one node only and start it; the others join it with empty directories. The new cluster is independent of
    the original, which may keep running. A truncated or modified FILE is rejected.

    FILE "-" is standard input. Instead of FILE you may give the data directories of stopped nodes, which are not
    modified. From a damaged directory, the newest intact checkpoint and the log up to the first gap are used.

    \b
    Example:
      dkv restore monday.backup --data-dir n1
      dkv serve --id n1 --data-dir n1
    """
    if not NAME.fullmatch(name):
        raise click.BadParameter(
            f"{quoted(name)}: a node's name is 1 to 64 letters, digits, '_' or '-'.", param_hint="'--id'"
        )
    if "-" in sources and len(sources) > 1:
        raise click.UsageError("- (standard input) cannot be combined with another FILE")
    first = path_or_pipe(sources[0])
    more: dict[str, Any] = {}
    with _explained(f"{first or 'standard input'} was not restored"):
        restore.require_empty(data_dir)
        with working() as line, ExitStack() as stack:
            if first is None or (len(sources) == 1 and not first.is_dir()):
                source = stack.enter_context(reading(first))
                state = stack.enter_context(restore.from_backup(source, first, line.count))
            else:
                found = stack.enter_context(survivors_in([Path(file) for file in sources], line.count))
                state = restore.from_survivors(found)
                more = _describe_groups(found)
                line.say("")
                if output != "json":
                    _warn_of_losses(found)
                _require_whole(found, partial)
            founded = restore.restore(state, data_dir, name, above=above, wall_ms=_wall_ms())
        _print_result(founded, data_dir, output, more, _AFTER_RESTORE)


@click.command("recover", epilog=exit_codes("dkv"))
@click.option(
    "--data-dir",
    "data_dirs",
    type=_DIRECTORY,
    required=True,
    multiple=True,
    metavar="DIR",
    help="The data directory of a stopped, surviving node; repeatable. The recovered data is written to the first one.",
)
@click.option("--dry-run", is_flag=True, help="Only say what the survivors have, and what may be lost.")
@click.option("--yes", "-y", is_flag=True, help="Skip the confirmation prompt.")
@click.option(
    "--force",
    is_flag=True,
    help="Continue even if a majority of the old cluster, or another cluster, seems to be running.",
)
@_partial
@_above
@output_option
def _recover(
    data_dirs: tuple[Path, ...], dry_run: bool, yes: bool, force: bool, partial: bool, above: int, output: str | None
) -> None:
    """Recover a cluster that has permanently lost its majority.

    Give the data directories of all surviving nodes, or copies of them. The first gets the newest copy of each key; the
    other nodes then join it with empty directories. Writes that only the lost nodes had are lost. The command shows the
    possible loss, asks for confirmation, and keeps the old data. Nodes of the old cluster stop permanently when they
    contact the new one.

    \b
    Example:
      dkv recover --data-dir n1 --data-dir n2 --dry-run
      dkv recover --data-dir n1 --data-dir n2
      dkv serve --id n1 --data-dir n1
    """
    data_dir = data_dirs[0]
    with _explained(f"{data_dir} was not recovered"), working() as line, survivors_in(data_dirs, line.count) as found:
        for node in found.nodes:
            if node.identity.replaced_by:
                raise StartupError(why_replaced(node.identity, node.directory))
        if not found.nodes[0].identity.identity:
            raise StartupError(
                "its files no longer contain the node's name. Name another survivor's --data-dir first, or use dkv "
                "restore with --id."
            )
        line.say("asking the other members")
        signs = recover.probe(found)
        line.say("")
        voters = [found.voters(group) for group in found.table.groups]
        objection = recover.objection(recover.startable(found), voters, signs)
        kept = str(recover.kept_folder(found.nodes[0]))
        report = {"survivor": _describe(found, signs), **_describe_groups(found), "kept": kept, "objection": objection}
        if output != "json":
            _warn(found, report["survivor"], kept)
        elif dry_run or not yes:
            print_json(report)
        if objection and not force:
            raise StartupError(f"{objection}. To recover anyway, add --force.")
        if dry_run:
            return
        _require_whole(found, partial)
        if not yes:
            _confirm(is_possible=output != "json")
        founded = recover.recover(found, above=above, wall_ms=_wall_ms())
        line.say("")
        _print_result(founded, data_dir, output, report, _AFTER_RECOVERY)


def _require_whole(found: Survivors, partial: bool) -> None:
    if (lacking := "; ".join(filter(None, map(str, (found.gaps, *found.losses))))) and not partial:
        raise StartupError(
            f"{lacking}. Name the data directories of more nodes, or restore a backup. To continue with what is here, "
            "add --partial."
        )


def _describe(found: Survivors, signs: Mapping[str, str]) -> dict[str, Any]:
    first = found.nodes[0].identity
    log = found.choices[HOME]
    stopped = {node.identity.identity for node in found.nodes}
    return {
        "node": first.name,
        "cluster": first.cluster,
        "keys": found.keys,
        "last_term": log.last.term,
        "last_index": log.last.index,
        "commit_index": log.commit_index,
        "last_written": datetime.fromtimestamp(found.written_s, UTC).isoformat(timespec="seconds"),
        "voter": not stopped.isdisjoint(log.voters),
        "others": [
            {"id": each.name, "raft": each.raft, "voter": each.identity in log.voters, "found": signs[each.identity]}
            for each in found.members
            if each.identity not in stopped
        ],
    }


def _describe_groups(found: Survivors) -> dict[str, Any]:
    def row(group: int) -> dict[str, Any]:
        node = found.newest.get(group)
        return {
            "group": group,
            "from": node and node.identity.name,
            "last_term": node and found.choices[group].last.term,
            "last_index": node and found.choices[group].last.index,
            "slots": found.slots_from(group),
        }

    return {
        "groups": [row(group) for group in sorted({*found.table.groups, *found.newest})],
        "missing_slots": found.gaps.missing,
        "outdated_slots": found.gaps.outdated,
        "missing_entries": [loss._asdict() for loss in found.losses],
        "damage": [{"directory": str(node.source), "what": what} for node in found.nodes for what in node.damage],
        "transactions": found.endings._asdict(),
    }


def _warn(found: Survivors, node: Mapping[str, Any], kept: str) -> None:
    last = node["last_index"]
    committed = node["commit_index"]
    _warn_of_losses(found)
    names = ", ".join(each.identity.name for each in found.nodes)
    print_line(f"survivors     {names} of cluster {node['cluster']}, with {counted(node['keys'], 'key')}")
    if not found.is_sharded:
        print_line(f"last entry    term {node['last_term']}, index {last}, at {found.newest[HOME].identity.name}")
    print_line(f"last written  {node['last_written']}")
    print_line("")
    if node["others"]:
        print_rows(node["others"], color=False)
        print_line("")
    if found.is_sharded:
        print_line(
            "Writes that only the others had are lost, acknowledged or not, also a transaction's share in a group."
        )
    else:
        print_line(f"Writes after index {committed} that only the others had are lost, acknowledged or not.")
    if committed < last or found.is_sharded:
        print_line("The survivors' last entries are kept, though they may never have been committed.")
    if not node["voter"]:
        print_line("No survivor had a vote, so they may be far behind. Prefer another one, or a backup.")
    print_line(f"The other members stop permanently. The old data is kept in {kept}.")


def _warn_of_losses(found: Survivors) -> None:
    if found.is_sharded:
        _warn_of_groups(found)
    lines = [f"In {node.source}, {what}." for node in found.nodes for what in node.damage]
    lines += [f"{str(loss).capitalize()}." for loss in found.losses]
    if found.losses:
        lines.append(
            "Acknowledged writes and grants of locks may be lost. New revisions and fencing tokens begin a billion or "
            f"more above {found.greatest}; if clients may hold a greater one, name it in --revision-above."
        )
    elif lines:
        lines.append("No entry is missing because of that.")
    for line in [*lines, ""] if lines else ():
        print_line(line)


def _warn_of_groups(found: Survivors) -> None:
    whole = "Each share of the keys has a copy" if found.losses else "No share of the keys is missing"
    print_line(f"{str(found.gaps).capitalize() or whole}.")
    if any(ended := found.endings):
        print_line(
            f"Prepared transactions: {ended.committed} committed, {ended.aborted} aborted, "
            f"{ended.doubtful} in doubt (these may show in some groups only)."
        )
    print_line("")
    print_rows(_describe_groups(found)["groups"], color=False)
    print_line("")


def _confirm(*, is_possible: bool) -> None:
    if not is_possible or sys.stdin is None or not sys.stdin.isatty():
        raise StartupError("there is no terminal to ask for confirmation. To continue, add --yes.")
    try:
        if not click.confirm("Recover from this data?", err=True):
            raise StartupError("you said no.")
    except click.Abort:
        raise KeyboardInterrupt from None


def _print_result(
    founded: Founded, data_dir: Path, output: str | None, more: Mapping[str, Any], advice: Sequence[str]
) -> None:
    if output == "json":
        print_json({**founded._asdict(), "data_dir": str(data_dir), **more})
        return
    print_line(
        f"ok, cluster {founded.cluster} begins with {counted(founded.keys, 'key')} at revision {founded.revision}"
    )
    for sentence in advice:
        print_line(sentence)
    groups = f" --groups {founded.origin_groups}" if founded.origin_groups > 1 else ""
    print_line(f"  dkv serve --id {founded.node} --data-dir {shlex.quote(str(data_dir))}{groups}")


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


@contextmanager
def _explained(outcome: str) -> Iterator[None]:
    code = ClientExit.REFUSED
    try:
        yield
        return
    except BadBackup as error:
        complain(f"{outcome}, because {error}. Nothing was kept of it.")
    except (StartupError, CheckpointCorrupt, BadBlocks) as error:
        complain(f"{outcome}: {error}")
    except DiskFull:
        complain(f"{outcome}: the disk has no room for it. Make room, and run the command again.")
    except OSError as error:
        complain(f"{outcome}: {error.strerror}{f' ({error.filename})' if error.filename else ''}.")
    except FatalError as error:
        complain(str(error))
        code = ClientExit.UNKNOWN
    except Unwritten as error:
        complain(f"the answer could not be fully written to standard output: {error}")
        code = ClientExit.UNWRITTEN
    raise click.exceptions.Exit(code)
