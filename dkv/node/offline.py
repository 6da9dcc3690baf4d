"""Commands for a data directory whose node does not run: ``dkv restore`` and ``dkv recover``.

Every command of ``dkv`` imports this file, so what only a node needs is imported when one of these two runs.
"""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dkv.backup_format import BadBackup
from dkv.client.backup_command import keys_text, working
from dkv.client.commands import Unwritten, complain, print_json, print_line, print_rows
from dkv.errors import ClientExit, FatalError, StartupError, exit_codes

if TYPE_CHECKING:
    from dkv.node.restoring import Founded
    from dkv.node.stopped import Stopped


def offline_commands() -> list[click.Command]:
    """For ``dkv`` to attach."""
    return [_restore, _recover]


_DIRECTORY = click.Path(file_okay=False, path_type=Path)
_output = click.option(
    "--output", "-o", type=click.Choice(["text", "json"]), default="text", help="How to print [text]."
)
_above = click.option(
    "--revision-above",
    "above",
    type=click.IntRange(min=0),
    default=0,
    metavar="REVISION",
    help="New revisions and fencing tokens exceed this one too. They skip a billion or more in any case.",
)


@click.command("restore", epilog=exit_codes("dkv"))
@click.argument("source", metavar="FILE", type=click.Path(readable=False, path_type=Path))
@click.option("--data-dir", type=_DIRECTORY, required=True, metavar="DIR", help="An empty one; made if absent.")
@click.option("--id", "name", default="n1", show_default=True, metavar="NAME", help="The node that will run there.")
@_above
@_output
def _restore(source: Path, data_dir: Path, name: str, above: int, output: str) -> None:
    """Make the first node of a new cluster from the backup FILE.

    Restore on one node only and start it; the others join it with empty directories. The new cluster never mixes with
    the one that FILE came from, which may go on running. A FILE that is cut short or changed is refused.

    FILE may also be the data directory of a stopped node, whose data stay as they are.

    \b
    Example:
      dkv restore monday.backup --data-dir n1
      dkv serve --id n1 --data-dir n1
    """
    from dkv.config import NAME
    from dkv.node.restoring import restore

    if not NAME.fullmatch(name):
        raise click.BadParameter("a node's name is 1 to 64 letters, digits, '_' or '-'.", param_hint="'--id'")
    with _explained(f"{source} was not restored"):
        with working() as line:
            founded = restore(source, data_dir, name, above=above, wall_ms=_wall_ms(), progress=line.count)
        _tell(founded, data_dir, output, {})


@click.command("recover", epilog=exit_codes("dkv"))
@click.option("--data-dir", type=_DIRECTORY, required=True, metavar="DIR", help="The survivor's; stop its node first.")
@click.option("--dry-run", is_flag=True, help="Only say what this survivor has, and what may be lost.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask.")
@click.option("--force", is_flag=True, help="Go on though a majority, or another cluster, seems to run.")
@_above
@_output
def _recover(data_dir: Path, dry_run: bool, yes: bool, force: bool, above: int, output: str) -> None:
    """Make one survivor a cluster of its own, after a majority is lost for good.

    What only the lost nodes had is lost. The command says first what this node has, asks, and keeps the old data. Of
    several survivors recover only the one whose last entry has the highest term, and then the highest index; the others
    join it with empty directories. Nodes of the old cluster stop for good when they meet the new one.

    \b
    Example:
      dkv recover --data-dir n1 --dry-run
      dkv recover --data-dir n1
      dkv serve --id n1 --data-dir n1
    """
    from dkv.cluster.identity import why_replaced
    from dkv.node import recovering
    from dkv.node.stopped import stopped_node

    with _explained(f"{data_dir} was not recovered"), working() as line, stopped_node(data_dir, line.count) as node:
        if node.identity.replaced_by:
            raise StartupError(why_replaced(node.identity, data_dir))
        line.say("asking the other members")
        signs = recovering.probe(node)
        line.say("")
        objection = recovering.objection(node.identity.identity, node.voters, signs)
        found = {"survivor": _describe(node, signs), "kept": str(recovering.kept_folder(node)), "objection": objection}
        if output == "text":
            _warn(found)
        elif dry_run or not yes:
            print_json(found)
        if objection and not force:
            raise StartupError(f"{objection}. If you know better, add --force.")
        if dry_run:
            return
        if not yes:
            _ask(is_possible=output == "text")
        founded = recovering.recover(node, above=above, wall_ms=_wall_ms(), progress=line.count)
        line.say("")
        _tell(founded, data_dir, output, found)


def _describe(node: Stopped, signs: Mapping[str, str]) -> dict[str, Any]:
    return {
        "node": node.identity.name,
        "cluster": node.identity.cluster,
        "keys": node.machine.count,
        "last_term": node.last.term,
        "last_index": node.last.index,
        "commit_index": node.commit_index,
        "last_written": datetime.fromtimestamp(node.written_s, UTC).isoformat(timespec="seconds"),
        "voter": node.identity.identity in node.voters,
        "others": [
            {"id": each.name, "raft": each.raft, "voter": each.identity in node.voters, "found": signs[each.identity]}
            for each in node.members
            if each.identity != node.identity.identity
        ],
    }


def _warn(found: Mapping[str, Any]) -> None:
    node = found["survivor"]
    last, committed = node["last_index"], node["commit_index"]
    print_line(f"survivor      {node['node']} of cluster {node['cluster']}, with {keys_text(node['keys'])}")
    print_line(f"last entry    term {node['last_term']}, index {last}")
    print_line(f"last written  {node['last_written']}")
    print_line("")
    if node["others"]:
        print_rows(node["others"], color=False)
        print_line("")
    print_line(f"Writes after index {committed} that only the others had are lost, acknowledged or not.")
    if committed < last:
        print_line("This node's own entries after it are kept, though they may never have been committed.")
    if not node["voter"]:
        print_line("This node had no vote, so it may be far behind. Prefer another survivor, or a backup.")
    print_line(f"The other members stop for good. The old data are kept in {found['kept']}.")


def _ask(*, is_possible: bool) -> None:
    if not is_possible or sys.stdin is None or not sys.stdin.isatty():
        raise StartupError("nobody can be asked here. To go on, add --yes.")
    try:
        if not click.confirm("Recover from this node?", err=True):
            raise StartupError("you said no.")
    except click.Abort:
        raise KeyboardInterrupt from None


def _tell(founded: Founded, data_dir: Path, output: str, more: Mapping[str, Any]) -> None:
    if output == "json":
        print_json({**founded._asdict(), "data_dir": str(data_dir), **more})
        return
    print_line(f"ok, cluster {founded.cluster} begins with {keys_text(founded.keys)} at revision {founded.revision}")
    print_line("Start its first node with your usual flags, then let the others --join with empty directories:")
    print_line(f"  dkv serve --id {founded.node} --data-dir {shlex.quote(str(data_dir))}")


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


@contextmanager
def _explained(outcome: str) -> Iterator[None]:
    from dkv.kv.blocks import BadBlocks
    from dkv.raft.contracts import CheckpointCorrupt, DiskFull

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
        complain(f"the answer could not be written whole to standard output: {error}")
        code = ClientExit.UNWRITTEN
    raise click.exceptions.Exit(code)
