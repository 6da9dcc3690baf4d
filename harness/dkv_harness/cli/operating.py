"""The verbs that act on a running cluster's processes, members, links and disks.

Most of them print the cluster's state afterwards.
"""

from __future__ import annotations

import random
import signal
from collections.abc import Callable, Sequence

import click

from dkv_harness.cli.verb import cluster_in, verb
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.file_damage import corruption
from dkv_harness.cluster.file_damage.damage import Aim, DamageKind
from dkv_harness.cluster.operator import Command
from dkv_harness.cluster.verbs import commands, moves, partitions, succession
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import UsageError
from dkv_harness.survey import shards

SEEDS = 2**31


def _act(view: View, run_dir: RunDir, action: Callable[[Cluster], Sequence[str]]) -> None:
    with view.progress() as say:
        cluster = cluster_in(run_dir, say)
        sentences = action(cluster)
        survey, broken = partitions.survey_with_faults(cluster, detailed=True)
    view.done(sentences, survey, broken)


def _command(view: View, run_dir: RunDir, name: str, *words: object) -> None:
    command = Command(" ".join([name, *map(str, words)]))

    def action(cluster: Cluster) -> list[str]:
        if name not in commands.DEPOSING:
            return commands.carry_out(cluster, command, name, *words)
        with succession.following(cluster, meanwhile=name in commands.LASTING) as leaders:
            sentences = commands.carry_out(cluster, command, name, *words)
            if name == "kill" and words[-1] in succession.ENDING_SIGNALS:
                leaders.expect_end(node for act in command.acts for node in act.nodes)
        return sentences + leaders.sentences(min((act.began_s for act in command.acts), default=command.given_s))

    _act(view, run_dir, action)


@verb("kill", "leader")
@click.argument("selector")
@click.option("-s", "--signal", "signal_name", default="KILL", show_default=True, help="A name or a number.")
def kill(view: View, run_dir: RunDir, selector: str, signal_name: str) -> None:
    """Send nodes a signal (SIGKILL)."""
    number = _signal_number(signal_name)
    _command(view, run_dir, "kill", selector, *([] if number == signal.SIGKILL else [number]))


def _signal_number(text: str) -> int:
    try:
        if text.isdigit():
            return int(signal.Signals(int(text)))
        return int(signal.Signals[f"SIG{text.upper().removeprefix('SIG')}"])
    except (KeyError, ValueError):
        raise UsageError(f"{text!r} is not a signal: write KILL, TERM, STOP, … or a number") from None


def _process_verb(name: str, example: str, summary: str) -> click.Command:
    def body(view: View, run_dir: RunDir, selector: str) -> None:
        _command(view, run_dir, name, selector)

    body.__doc__ = summary
    return verb(name, example)(click.argument("selector")(body))


stop = _process_verb("stop", "n2", "End nodes gracefully (SIGTERM).")
start = _process_verb("start", "all", "Start stopped nodes from their data. Wait until they are ready.")
restart = _process_verb("restart", "n1,n2", "Stop nodes, all at once, and start them again.")
roll = _process_verb("roll", "all", "Restart nodes one after the other, each when the last is ready.")
pause = _process_verb("pause", "leader", "Freeze nodes (SIGSTOP). They answer nothing until they are resumed.")
resume = _process_verb("resume", "all", "Resume paused nodes (SIGCONT).")
leave = _process_verb("leave", "n3", "Have one node leave the cluster and end by itself.")


@verb("add")
def add(view: View, run_dir: RunDir) -> None:
    """Add a node to the cluster. Wait until it votes and has its share of the groups."""
    _command(view, run_dir, "add")


@verb("remove", "n3")
@click.argument("name")
def remove(view: View, run_dir: RunDir, name: str) -> None:
    """Take the node NAME out of the cluster, dead or alive. Stop its process."""
    _command(view, run_dir, "remove", name)


@verb("transfer", "n2")
@click.argument("name", required=False)
@click.option("--group", type=click.IntRange(1), help="The group whose leadership moves. [default: 1]")
def transfer(view: View, run_dir: RunDir, name: str | None, group: int | None) -> None:
    """Transfer leadership to the node NAME. Without NAME, to the follower that is most up to date."""
    if group is None:
        _command(view, run_dir, "transfer", *([name] if name else []))
    else:
        _act(view, run_dir, lambda cluster: moves.move_leader(cluster, group, name))


@verb("move", "0-15 3")
@click.argument("words", metavar="SLOTS GROUP | GROUP FROM TO", nargs=-1, required=True)
def move(view: View, run_dir: RunDir, words: tuple[str, ...]) -> None:
    """Move slots to another group, or a replica to another node. The cluster stays available.

    \b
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


@verb("partition", "n1,n2/n3,n4,n5")
@click.argument("sides", metavar="SIDE[/SIDE...]")
def partition(view: View, run_dir: RunDir, sides: str) -> None:
    """Cut the links between groups of nodes: n1,n2/n3,n4,n5. A single SIDE is cut off from the rest.

    This replaces all earlier cuts. A node on no side keeps all its links. Each side is a SELECTOR.
    """
    _command(view, run_dir, "partition", sides)


@verb("isolate", "leader")
@click.argument("selector")
def isolate(view: View, run_dir: RunDir, selector: str) -> None:
    """Cut every link of each selected node, besides what is cut already."""
    _command(view, run_dir, "isolate", selector)


@verb("slow-link", "n1 n2 50ms")
@click.argument("ends", metavar="SELECTOR [SELECTOR]", nargs=-1, required=True)
@click.argument("delay", metavar="DELAY")
def slow(view: View, run_dir: RunDir, ends: tuple[str, ...], delay: str) -> None:
    """Delay the messages between two nodes. With one SELECTOR, delay all messages of those nodes.

    The delay applies in each direction, so a round trip grows by twice the DELAY. 0ms removes it.
    """
    if len(ends) > 2:
        raise UsageError("slow-link takes one SELECTOR or two, and a duration: slow-link n1 n2 50ms")
    _command(view, run_dir, "slow", *ends, delay)


@verb("slow-disk", "leader 200ms")
@click.argument("selector")
@click.argument("delay", metavar="DELAY")
def slow_disk(view: View, run_dir: RunDir, selector: str, delay: str) -> None:
    """Make each flush of the selected nodes take longer. 0ms or `heal` undoes it."""
    _command(view, run_dir, "slow-disk", selector, delay)


@verb("slow-cpu", "leader 10%")
@click.argument("selector")
@click.argument("share", metavar="SHARE")
def throttle(view: View, run_dir: RunDir, selector: str, share: str) -> None:
    """Let the selected nodes run for only a share of every 100 ms. 100% or `heal` ends it."""
    _command(view, run_dir, "throttle", selector, share)


@verb("one-way", "n1 n2")
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
def cut(view: View, run_dir: RunDir, source: str, target: str) -> None:
    """Cut one direction: nothing that FROM sends reaches TO. What is cut already stays so; each is a SELECTOR."""
    _command(view, run_dir, "cut", source, target)


@verb("heal")
@click.argument("ends", metavar="[FROM TO]", nargs=-1)
def heal(view: View, run_dir: RunDir, ends: tuple[str, ...]) -> None:
    """Heal all faults of links, clocks and disks. Also disarm crash points, and end throttling.

    With FROM and TO, each a SELECTOR, only that direction of the link is healed.
    """
    if len(ends) not in (0, 2):
        raise UsageError("heal takes no node, or two: heal n1 n2")
    _command(view, run_dir, "heal", *ends)


@verb("corrupt", "n3 --kind flip-bit")
@click.argument("name", metavar="NODE")
@click.option(
    "--kind", type=click.Choice([kind.value for kind in DamageKind]), help="The kind of damage. [default: random]"
)
@click.option(
    "--file", metavar="NAME", help="Within the data directory. [default: random, usually a recently written one]"
)
@click.option(
    "--offset",
    type=click.IntRange(0),
    help="The byte whose bit flips, whose block is overwritten, or at which the file ends. [default: random, among the "
    "bytes that hold data]",
)
@click.option("--seed", type=int, help="The seed of the random choices. [default: a new one, which is printed]")
@click.option("--force", is_flag=True, help="Damage the file even if a group loses its healthy majority.")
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
    """Damage one file of a stopped NODE, as a failing disk would. This cannot be undone.

    \b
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


VERBS = (
    *(kill, stop, start, restart, roll, pause, resume),
    *(leave, add, remove, transfer, move),
    *(partition, isolate, slow, slow_disk, throttle, cut, heal, corrupt),
)
