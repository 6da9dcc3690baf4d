"""The subcommands that act on a running cluster's processes, members, links and disks.

Most of them print the cluster's status afterwards.
"""

import random
import re
import signal
from collections.abc import Callable, Sequence
from itertools import pairwise

import click

from dkv_harness.cli.verb import cluster_in, defined, verb
from dkv_harness.cluster.access import applications, security
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions.arguments import FROM, SIDES, TO
from dkv_harness.cluster.definitions.definition import Definition, Interface
from dkv_harness.cluster.file_damage import corruption
from dkv_harness.cluster.file_damage.damage import Aim, DamageKind
from dkv_harness.cluster.operator import Command
from dkv_harness.cluster.verbs import commands, moves, partitions, succession
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import UsageError
from dkv_harness.survey import shards

SEEDS = 2**31
_NAMES = {FROM.metavar: "source", TO.metavar: "target", SIDES.metavar: "sides"}
"""The parameter names of the arguments whose name is not simply their metavar in lower case, by metavar."""


def _act(view: View, run_dir: RunDir, action: Callable[[Cluster], Sequence[str]]) -> None:
    with view.progress() as say:
        cluster = cluster_in(run_dir, say)
        sentences = action(cluster)
        survey, broken = partitions.survey_with_faults(cluster, detailed=True)
    view.done(sentences, survey, broken)


def _command(view: View, run_dir: RunDir, name: str, *words: object) -> None:
    definition = commands.BY_NAME[name]
    typed = click.get_current_context().info_name or name
    command = Command(" ".join([typed, *map(str, words)]))

    def action(cluster: Cluster) -> list[str]:
        if not definition.deposes:
            return commands.carry_out(cluster, command, name, *words)
        with succession.following(cluster, meanwhile=definition.waits) as leaders:
            sentences = commands.carry_out(cluster, command, name, *words)
            if name == "kill" and words[-1] in succession.ENDING_SIGNALS:
                leaders.expect_end(node for act in command.acts for node in act.nodes)
        return sentences + leaders.sentences(min((act.began_s for act in command.acts), default=command.given_s))

    _act(view, run_dir, action)


class _TakesNegatives(click.Command):
    """A click command whose last argument may be negative, such as ``-1h``. click would normally parse that
    as options.
    """

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        for place, (before, word) in enumerate(pairwise(["", *args])):
            if re.match(r"-[0-9.]", word) and not before.startswith("-") and "--" not in args:
                return super().parse_args(context, [*args[:place], *args[place + 1 :], "--", word])
        return super().parse_args(context, args)


def _plain(definition: Definition) -> click.Command:
    """Build the click command for a subcommand's ``Definition``. The subcommand takes arguments but no options."""
    parameters = _parameters(definition)

    def body(view: View, run_dir: RunDir, **given: str | tuple[str, ...]) -> None:
        words: list[str] = []
        for parameter in parameters:
            value = given[str(parameter.name)]
            words += [value] if isinstance(value, str) else value
        if all(len(form) != len(words) for form in definition.forms):
            raise UsageError(f"{definition.name} takes {definition.usage}")
        _command(view, run_dir, definition.name, *words)

    command = defined(definition.name, _TakesNegatives)(body)
    command.params += parameters
    return command


def _parameters(definition: Definition) -> list[click.Argument]:
    """Return the click arguments for a subcommand's ``Definition``.

    Some subcommands for links have several forms, which name none, one or both of a link's nodes. For those, a single
    variadic argument takes the nodes.
    """
    shortest = definition.forms[0]
    if not definition.forms[1:]:
        return [click.Argument([_NAMES.get(it.metavar, it.metavar.lower())], metavar=it.metavar) for it in shortest]
    if definition.usage.endswith("]"):
        return [click.Argument(["ends"], nargs=-1, required=bool(shortest), metavar=definition.usage)]
    ends, _, value = definition.usage.rpartition(" ")
    return [click.Argument(["ends"], nargs=-1, required=True, metavar=ends), click.Argument([value.lower()])]


@defined("kill")
@click.argument("selector")
@click.option("-s", "--signal", "signal_name", default="KILL", show_default=True, help="The signal's name or number.")
def kill(view: View, run_dir: RunDir, selector: str, signal_name: str) -> None:
    number = _signal_number(signal_name)
    _command(view, run_dir, "kill", selector, *([] if number == signal.SIGKILL else [number]))


def _signal_number(text: str) -> int:
    try:
        if text.isdigit():
            return int(signal.Signals(int(text)))
        return int(signal.Signals[f"SIG{text.upper().removeprefix('SIG')}"])
    except KeyError, ValueError:
        raise UsageError(f"{text!r} is not a signal: write KILL, TERM, STOP, … or a number") from None


@defined("roll")
@click.argument("selector", default="all")
def roll(view: View, run_dir: RunDir, selector: str) -> None:
    _command(view, run_dir, "roll", selector)


@defined("transfer")
@click.argument("name", required=False)
@click.option("--group", type=click.IntRange(1), help="The Raft group whose leadership is transferred. [default: 1]")
def transfer(view: View, run_dir: RunDir, name: str | None, group: int | None) -> None:
    if group is None:
        _command(view, run_dir, "transfer", *([name] if name else []))
    else:
        _act(view, run_dir, lambda cluster: moves.move_leader(cluster, group, name))


@defined("move")
@click.argument("words", metavar="SLOTS GROUP | GROUP FROM TO", nargs=-1, required=True)
def move(view: View, run_dir: RunDir, words: tuple[str, ...]) -> None:
    """\b
    move 17 3         slot 17 goes to group 3
    move 0-15,40 3    so do these slots
    move 3 n1 n4      the replica of group 3 goes from n1 to n4
    """
    match words:
        case (text, group) if group.isdecimal():
            slots = shards.parse_slots(text)
            _act(view, run_dir, lambda cluster: moves.move_slots(cluster, slots, int(group)))
        case (group, source, target) if group.isdecimal():
            _act(view, run_dir, lambda cluster: moves.move_replica(cluster, int(group), source, target))
        case _:
            raise UsageError("move takes slots and a group (move 17 3), or a group and two nodes (move 3 n1 n4)")


@defined("corrupt")
@click.argument("name", metavar="NODE")
@click.option(
    "--kind", type=click.Choice([kind.value for kind in DamageKind]), help="The kind of damage. [default: random]"
)
@click.option(
    "--file",
    metavar="NAME",
    help="The file to damage, within the data directory. [default: random, usually a recently written one]",
)
@click.option(
    "--offset",
    type=click.IntRange(0),
    help="The byte offset of the damage: where a bit is flipped, a block is overwritten, or the file is truncated. "
    "[default: random, among the bytes that hold data]",
)
@click.option("--seed", type=int, help="The seed of the random choices. [default: a new one, which is printed]")
@click.option(
    "--force",
    is_flag=True,
    help="Damage the file even if that leaves a Raft group without a majority of undamaged replicas.",
)
def corrupt(
    view: View,
    run_dir: RunDir,
    name: str,
    kind: str | None,
    file: str | None,
    offset: int | None,
    seed: int | None,
    force: bool,
) -> None:
    """\b
      flip-bit     one bit is inverted
      zero-block   one aligned block of 4 KiB is zeroed, or gets other contents
      cut-file     the file is truncated
      lose-file    the file is deleted

    `kill` or `stop` the node first, and `start` it afterwards.
    """
    seed = random.randrange(SEEDS) if seed is None else seed
    aim = Aim(DamageKind(kind) if kind else None, file, offset)
    damage, sentences = corruption.corrupt(run_dir, name, aim, seed, force=force)
    offset = None if damage.kind is DamageKind.LOSE_FILE else damage.offset
    view.done(sentences, node=name, kind=damage.kind.value, file=damage.file.name, offset=offset, seed=seed)


@verb("app", "web")
@click.argument("name", metavar="APP")
def app(view: View, run_dir: RunDir, name: str) -> None:
    """Give an application its own addresses of the nodes, and print them as exports.

    Start your program with these addresses. Redirects and lists of members lead it only to them, so it cannot go around
    `app-cut`, `app-slow`, `app-reset` and `app-lose-replies`. They last until `down`.

    \b
    To set DKV_NODES in this shell:
      eval "$(dkv-harness app web)"
    """
    addresses = applications.addresses(run_dir, name)
    exports = [f"export DKV_NODES={','.join(addresses.values())}", *security.exports(run_dir)]
    view.done(exports, application=name, addresses=addresses)


_WITH_OWN_SYNTAX = {command.name: command for command in (kill, roll, transfer, move, corrupt)}
VERBS = (app, *(_WITH_OWN_SYNTAX.get(each.name) or _plain(each) for each in commands.offered(Interface.COMMAND)))
