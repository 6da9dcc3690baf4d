"""The root of the command line, and the *verbs* (subcommands) that act on a local cluster.

Most verbs print the cluster's state afterwards.
"""

from __future__ import annotations

import functools
import inspect
import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

import dkv
from dkv.errors import VerbExit, exit_codes
from dkv.notation import counted
from dkv.runtime.command_line import HELP_OPTIONS, CommandsByTask, output_option
from dkv_harness import linux, terminal
from dkv_harness.cli.bench import bench, compare, loadtests
from dkv_harness.cli.chaos import chaos, doctor
from dkv_harness.cli.check import check
from dkv_harness.cli.options import node_options
from dkv_harness.cli.report import report
from dkv_harness.cli.scenario import scenario
from dkv_harness.cli.sweep import sweep
from dkv_harness.cluster import (
    commands,
    corruption,
    foreground,
    layout,
    moves,
    partitions,
    ports,
    rundir,
    security,
    startup,
    succession,
)
from dkv_harness.cluster import view as view_module
from dkv_harness.cluster.cluster import Cluster, Say
from dkv_harness.cluster.damage import Aim, DamageKind
from dkv_harness.cluster.operator import GRACE_S, Command
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.selectors import ROLES, groups_named, select
from dkv_harness.cluster.spec import DKV, OF_DKV, ClusterSpec
from dkv_harness.cluster.startup import PreparedCluster, Serving
from dkv_harness.cluster.view import View
from dkv_harness.errors import HarnessError, Refused, UsageError, in_words
from dkv_harness.survey import shards
from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Survey, serves

if TYPE_CHECKING:
    from dkv_harness.supervised.adapted_cluster import AdaptedCluster

LOG_LINES = 100
SEEDS = 2**31
SELECTOR = f"SELECTOR: names (n1 or n1,n2), or {', '.join(ROLES)}, or leader:3 for the leader of group 3."

OF_ANY_SYSTEM = frozenset(
    {"up", "down", "clean", "status", "top", "ui", "logs", "kill", "stop", "start", "restart", "pause", "resume"}
)
"""The verbs that work for any system. The others need dkv's fault ports, members or files."""

TASKS = {
    "Run a local cluster": "up status ui top logs down clean",
    "Test under faults": "chaos check report scenario sweep doctor",
    "Stop and start nodes": "kill start stop restart roll pause resume",
    "Break links, disks and processors": "partition isolate heal one-way slow-link slow-disk slow-cpu corrupt",
    "Change the cluster": "add remove leave transfer move",
    "Measure": "loadtests bench compare",
}

Body = Callable[..., None]


@contextmanager
def _wrong_usage() -> Iterator[None]:
    try:
        yield
    except click.UsageError as error:
        error.exit_code = VerbExit.USAGE  # type: ignore[misc]  # set on the instance, so that `dkv` keeps click's own
        raise


class Verbs(CommandsByTask):
    """The group of all verbs. A command line that click refuses ends with the exit code ``VerbExit.USAGE``."""

    def make_context(self, *arguments: Any, **extra: Any) -> click.Context:
        with _wrong_usage():
            return super().make_context(*arguments, **extra)

    def invoke(self, context: click.Context) -> Any:
        try:
            with _wrong_usage():
                return super().invoke(context)
        except KeyboardInterrupt:  # click would exit with 1, which means a violation.
            sys.exit(VerbExit.INTERRUPTED)


@click.group(cls=Verbs, tasks=TASKS, epilog=exit_codes("dkv-harness"), context_settings=HELP_OPTIONS)
@click.option("--dir", "directory", help="Run directory (default: $DKV_RUN_DIR, else .dkv).")
@output_option
@click.version_option(dkv.__version__, prog_name="dkv-harness")
@click.pass_context
def verbs(context: click.Context, directory: str | None, output: str | None) -> None:
    """Start a local dkv cluster, inject faults, and judge what happens.

    \b
    Examples:
      dkv-harness up 5 --detach
      dkv-harness kill leader
      dkv-harness down
      dkv-harness chaos --help      each command has its own help
    """
    context.obj = {"directory": directory, "output": output}


def _help(name: str, body: Body, example: str) -> str:
    paragraphs = [inspect.getdoc(body) or ""]
    if "selector" in inspect.signature(body).parameters or "SELECTOR" in paragraphs[0]:
        paragraphs.append(SELECTOR)
    paragraphs += [f"`{commands.FAULT_NAMES[name]}` is the same command."] if name in commands.FAULT_NAMES else []
    return "\n\n".join([*paragraphs, f"\b\nExample:\n  dkv-harness {name} {example}".rstrip()])


def verb(name: str, example: str = "") -> Callable[[Body], click.Command]:
    """Register a function as the verb ``name``. ``example`` has the arguments of the example in its help.

    The function gets ``view`` and ``run_dir`` before its own arguments, and may raise HarnessError.
    """

    def decorate(body: Body) -> click.Command:
        @click.option("--dir", "directory", help="Run directory (default: $DKV_RUN_DIR, else .dkv).")
        @output_option
        @functools.wraps(body)
        def run(directory: str | None, output: str | None, **arguments: Any) -> None:
            given = click.get_current_context().obj
            view = View(as_json=(output or given["output"]) == "json")
            try:
                with in_words():
                    run_dir = rundir.find(given["directory"] if directory is None else directory)
                    if name not in OF_ANY_SYSTEM and (system := _system_in(run_dir)) != DKV:
                        raise Refused(f"`{name}` is for dkv, and the cluster in {run_dir.path} is one of {system}")
                    body(view, run_dir, **arguments)
            except HarnessError as error:
                view.failed(error)
                sys.exit(error.exit_code)

        return verbs.command(name, help=_help(name, body, example), epilog=exit_codes("dkv-harness"))(run)

    return decorate


def _system_in(run_dir: RunDir) -> str:
    """Return the name of the directory's system. If that cannot be read, assume dkv and let the verb fail later."""
    with suppress(Refused):
        if (roster := run_dir.load()) is not None:
            return roster.system
    return DKV


def _adapted(run_dir: RunDir, say: Say = lambda _: None) -> AdaptedCluster | None:
    """Return the run directory's cluster if it is of a system other than dkv, and else None."""
    if _system_in(run_dir) == DKV or (roster := run_dir.load()) is None:
        return None
    from dkv_harness.supervised.adapted_cluster import AdaptedCluster  # Late, so that verbs on dkv start faster.

    return AdaptedCluster(run_dir, roster, random.Random(), say)


def _cluster(run_dir: RunDir, say: Say = lambda _: None) -> Cluster:
    return _adapted(run_dir, say) or Cluster(run_dir, random.Random(), say)


def _ask_status(run_dir: RunDir) -> Callable[[str], NodeStatus | None] | None:
    return None if (cluster := _adapted(run_dir)) is None else cluster.status


def _act(view: View, run_dir: RunDir, action: Callable[[Cluster], Sequence[str]]) -> None:
    with view.progress() as say:
        cluster = _cluster(run_dir, say)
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


@verb("up", "5 --detach")
@click.argument("count", type=click.IntRange(1), required=False)
@click.option("-d", "--detach", is_flag=True, help="Run in the background: return once the cluster serves.")
@click.option(
    "--system",
    metavar="NAME",
    help="Another system than dkv, as for `chaos`: etcd, nats, …, or package.module:Class. It gets the verbs of "
    "processes, `status`, `logs`, `top` and `ui`.",
)
@click.option(
    "--groups",
    metavar="N|per-node|auto",
    help=f"Spread the keys over so many Raft groups, 1 to {layout.GROUPS_MAX}, or one for each node; a stopped "
    "cluster may get more. [default: 1]",
)
@click.option("--replicas", type=click.IntRange(1), help="Nodes that hold each group but the first. [default: 5]")
@click.option("--zones", metavar="NAME,...", help="The nodes take these zones in turn; replicas spread over them.")
@click.option("--node-command", help="The command that starts a node (default: this Python's dkv serve).")
@click.option(
    "--port-offset",
    type=click.IntRange(0, ports.OFFSET_MAX),
    default=0,
    help=f"Added to the ports of a new cluster: REST from {ports.LOW.rest} on, gossip from {ports.LOW.gossip}, Raft "
    f"from {ports.LOW.raft} (moves on by itself if they are taken).",
)
@click.option(
    "--fault-port/--no-fault-port",
    "fault_ports",
    default=None,
    help=f"Give each new node a fault port (from {ports.LOW.fault} on, 127.0.0.1 only), by which `partition`, "
    "`isolate`, `slow-link` and `heal` work: this is a testbed. [default: yes]",
)
@click.option(
    "--gossip-key",
    "encrypted",
    is_flag=True,
    help="Make a key in the run directory (gossip.key) by which all nodes encrypt their gossip.",
)
@node_options
@click.option("--force", is_flag=True, help="Start more nodes than this machine can be expected to hold.")
def up(view: View, run_dir: RunDir, count: int | None, detach: bool, force: bool, **options: Any) -> None:
    """Start a cluster of COUNT nodes, by default 3. A stopped cluster in the run directory goes on from its data."""
    began = linux.process_began()  # Times are reported as the user sees them, including the interpreter's start.
    if count is not None and not force and run_dir.load() is None:
        startup.check_room(count)
    system = _system_for(run_dir, options["system"])
    sharding = layout.parse(options["groups"], options["replicas"], options["zones"])
    spec = ClusterSpec.of({**options, "system": system, "nodes": count, "layout": sharding})
    if system != DKV:
        _up_adapted(view, run_dir, spec, detach=detach)
        return
    plan = startup.prepare(run_dir, spec)
    not_done = startup.passed_over(plan, spec.port_offset, options["fault_ports"])
    names = security.own_names(socket.gethostname())
    supervisor = startup.launch(run_dir, plan.held, attached=not detach, allowed_hosts=names)
    cluster = Cluster(run_dir, random.Random(), lambda _: None)
    try:
        with view.progress() as cluster.say:
            serving = startup.wait_serving(cluster, supervisor, began)
        _present(view, run_dir, plan, serving, detach, not_done)
    except (HarnessError, OSError, KeyboardInterrupt):
        startup.give_up(supervisor, GRACE_S)
        raise
    if not detach:
        _stay(view, cluster, supervisor, serving.survey)


def _system_for(run_dir: RunDir, asked: str | None) -> str:
    """Return the system that ``up`` starts. Raises Refused if the run directory holds another one."""
    if (known := run_dir.load()) is None:
        return asked or DKV
    if asked not in (None, known.system):
        raise Refused(
            f"{run_dir.path} holds a cluster of {known.system}: `up` without --system starts it, `clean` deletes it, "
            "and --dir names another run directory"
        )
    return known.system


def _up_adapted(view: View, run_dir: RunDir, spec: ClusterSpec, *, detach: bool) -> None:
    from dkv_harness.supervised import adapted_cluster

    context = click.get_current_context()
    for option in context.command.params:
        if (
            option.name in (*OF_DKV, "fault_ports")
            and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE
        ):
            raise UsageError(f"{'/'.join(option.opts + option.secondary_opts)} is for dkv, not for {spec.system}")
    plan = adapted_cluster.prepare(run_dir, spec)
    cluster = adapted_cluster.AdaptedCluster(run_dir, plan.roster, random.Random(), lambda _: None)
    supervisor = startup.launch(run_dir, plan.held, attached=not detach)
    try:
        with view.progress() as cluster.say:
            version = cluster.wait_serving(supervisor)
        began = "went on from its data in" if plan.resumed else "new in"
        sentences = [f"{counted(len(plan.roster.nodes), 'node')} of {version}, {began} {run_dir.path}"]
        survey = cluster.survey(detailed=True)
        view.done([*sentences, *startup.passed_over(plan, spec.port_offset, None)], survey, resumed=plan.resumed)
    except BaseException:  # An adapter may raise anything, and a detached cluster would be left running.
        startup.give_up(supervisor, GRACE_S)
        raise
    if not detach:
        _stay(view, cluster, supervisor, survey)


def _stay(view: View, cluster: Cluster, supervisor: subprocess.Popen[bytes], survey: Survey) -> None:
    """Stay in the foreground until the user or another command stops the cluster."""
    try:
        foreground.watch(cluster, supervisor, survey, view)
    except foreground.Ended:
        why = "by another command" if cluster.run_dir.is_used else "because its run directory is gone"
        view.say(f"the cluster was stopped {why}")
        return
    except KeyboardInterrupt:
        pass
    foreground.stop(cluster, supervisor, view)


def _present(
    view: View, run_dir: RunDir, plan: PreparedCluster, serving: Serving, detach: bool, not_done: Sequence[str]
) -> None:
    survey, names = serving.survey, plan.roster.names
    began = "went on from its data in" if plan.resumed else "new in"
    sentences = [f"{counted(len(names), 'node')}, {began} {run_dir.path}"]
    sentences.append(f"first write after {serving.first_write_s:.2f} s")
    if serving.all_voters_s is not None:
        sentences[-1] += f", all voters after {serving.all_voters_s:.2f} s"
        if serving.settled_s is None:
            sentences.append(f"WARNING: the groups have not settled within {moves.SETTLE_S:g} s")
        elif survey.groups:
            sentences[-1] += f", {len(survey.groups)} groups settled after {serving.settled_s:.2f} s"
    else:
        sentences.append(f"WARNING: not all nodes vote; the voters are {', '.join(survey.voters)}")
    if len(survey.voters) in (1, 2):
        few = ("a single voter", "two voters")[len(survey.voters) - 1]
        sentences.append(f"WARNING: {few} can lose none; three are the fewest that can lose one")
    sentences += not_done
    if plan.roster.offset:  # The default addresses would reach another cluster, or none.
        sentences.append("the nodes are not at the usual addresses; for `dkv` and your programs:")
        sentences.append(f"export DKV_NODES={','.join(node.rest for node in plan.roster.nodes)}")
    if exports := security.exports(run_dir, plan.roster):
        where = "" if plan.roster.offset else " in other folders"
        sentences += [f"the nodes want credentials; for your programs, and for `dkv`{where}:", *exports]
    times: dict[str, Any] = {
        "first_write_s": serving.first_write_s,
        "all_voters_s": serving.all_voters_s,
        "settled_s": serving.settled_s,
        "resumed": plan.resumed,
    }
    view.done(sentences, survey, **times)
    if not view.as_json:
        view.say("\n" + "\n".join(f"  {task:<7} {line}" for task, line in _next_steps(run_dir, plan, survey, detach)))


def _next_steps(run_dir: RunDir, plan: PreparedCluster, survey: Survey, detach: bool) -> Iterator[tuple[str, str]]:
    """Yield commands to try, each with a word for its task. All work as printed, without the exports."""
    roster, leader = plan.roster, survey.leader or survey.members[0]
    is_here = run_dir.path == rundir.find(None).path
    here = "" if is_here else f" --dir {shlex.quote(str(run_dir.path))}"
    is_found = is_here and ports.DEFAULT_ADDRESS in (node.rest for node in roster.nodes)
    reach = [] if is_found and not os.environ.get("DKV_NODES") else security.flags(run_dir, roster)
    yield "write", shlex.join(["dkv", "set", "greeting", "hello", *reach])
    yield "watch", f"dkv-harness ui{here}"
    if find_spec("locust"):
        users = "loadtests/" if Path("loadtests", "kv_mixed.py").is_file() else '"$(dkv-harness loadtests)"'
        yield "load", f"locust -f {users}{here.replace('--dir', '--dkv-run-dir', 1)}"
    if shutil.which("serf"):
        yield "gossip", f"serf members -rpc-addr={leader.gossip_rpc}"
    yield "break", f"dkv-harness kill leader{here}"
    yield "stop", f"dkv-harness down{here}" if detach else f"Ctrl-C, or dkv-harness down{here}"


@verb("down")
def down(view: View, run_dir: RunDir) -> None:
    """Stop all nodes and keep their data."""
    if run_dir.supervisor_pid() is None:
        view.done([f"no cluster is running in {run_dir.path}"])
        return
    with view.progress() as say:
        say("stopping all nodes")
        killed = startup.end(run_dir, GRACE_S)
    sentences = [f"stopped all nodes; the data stays in {run_dir.path}"]
    view.done(sentences + [f"{name} did not stop within {GRACE_S:g} s and was killed" for name in killed])


@verb("status")
def status(view: View, run_dir: RunDir) -> None:
    """Show the cluster's health and its nodes. Exits with 1 if it cannot serve."""
    if run_dir.supervisor_pid() is None:
        roster = run_dir.load()
        known = f"; `up` starts its {counted(len(roster.nodes), 'node')} again" if roster else "; `up` makes one"
        raise Refused(f"no cluster is running in {run_dir.path}{known}")
    survey, broken = partitions.survey_with_faults(_cluster(run_dir), detailed=True)
    view.survey(survey, broken)
    if not serves(survey):
        sys.exit(VerbExit.REFUSED)


@verb("top")
@click.option("--once", is_flag=True, help="Print one frame, after two seconds, and end.")
def top(view: View, run_dir: RunDir, once: bool) -> None:
    """Show the cluster live in the terminal, until q or Ctrl-C."""
    from dkv_harness.live import screen

    screen.top(run_dir, view, _ask_status, once=once)


@verb("ui")
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="The port of the page. [default: a free one]")
@click.option(
    "--bind",
    default="127.0.0.1",
    show_default=True,
    metavar="ADDRESS",
    help="Where it listens: 0.0.0.0 in a container. Whoever can reach the port can control the cluster.",
)
def ui(view: View, run_dir: RunDir, port: int, bind: str) -> None:
    """Show the cluster live in a browser, with controls, until Ctrl-C."""
    from dkv_harness.live import server

    options = [] if run_dir.path == rundir.find(None).path else ["--dir", str(run_dir.path)]
    server.ui(run_dir, view, port, options, bind, _ask_status)


@verb("logs", "leader --follow")
@click.argument("selector", default="all")
@click.option("-f", "--follow", is_flag=True, help="Print new lines until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    default=LOG_LINES,
    show_default=True,
    type=click.IntRange(0),
    help="How many of the last lines to show.",
)
def show_logs(view: View, run_dir: RunDir, selector: str, follow: bool, lines: int) -> None:
    """Print the last lines of nodes' logs, also of dead nodes."""
    roster = run_dir.load()
    if roster is None:
        raise Refused(f"there is no cluster in {run_dir.path}")
    if {*selector.split(",")} & {*ROLES} - {"all"} or groups_named(selector):  # Roles need a running cluster.
        cluster = _cluster(run_dir)
        names = [member.name for member in cluster.choose(selector, lambda _: True, cluster.survey_for(selector))]
    else:
        names = select(selector, roster.names, None, random.Random())

    def emit(name: str, line: str) -> bool:
        if view.as_json:
            view.line({"node": name, "line": line})
        else:
            print(line if len(names) == 1 else f"{name} {line}", flush=True)
        return not terminal.unheard()

    view_module.show(run_dir, names, lines, emit)
    if follow:
        view_module.follow(run_dir, names, emit)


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


def _process_verb(name: str, example: str, summary: str) -> None:
    def body(view: View, run_dir: RunDir, selector: str) -> None:
        _command(view, run_dir, name, selector)

    body.__doc__ = summary
    verb(name, example)(click.argument("selector")(body))


_process_verb("stop", "n2", "End nodes gracefully (SIGTERM).")
_process_verb("start", "all", "Start stopped nodes from their data. Wait until they are ready.")
_process_verb("restart", "n1,n2", "Stop nodes, all at once, and start them again.")
_process_verb("roll", "all", "Restart nodes one after the other, each when the last is ready.")
_process_verb("pause", "leader", "Freeze nodes (SIGSTOP). They answer nothing until they are resumed.")
_process_verb("resume", "all", "Resume paused nodes (SIGCONT).")
_process_verb("leave", "n3", "Have one node leave the cluster and end by itself.")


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
    """Hand the leadership to the node NAME. Without NAME, to the follower that is most up to date."""
    if group is None:
        _command(view, run_dir, "transfer", *([name] if name else []))
    else:
        _act(view, run_dir, lambda cluster: moves.move_leader(cluster, group, name))


@verb("move", "0-15 3")
@click.argument("words", metavar="SLOTS GROUP | GROUP FROM TO", nargs=-1, required=True)
def move(view: View, run_dir: RunDir, words: tuple[str, ...]) -> None:
    """Move slots to another group, or a replica to another node. The cluster goes on serving.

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
    """Make each flush of the selected nodes take longer. 0ms or `heal` takes it back."""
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
    "--kind", type=click.Choice([kind.value for kind in DamageKind]), help="The kind of damage. [default: drawn]"
)
@click.option(
    "--file", metavar="NAME", help="Within the data directory. [default: drawn, mostly one that was written lately]"
)
@click.option(
    "--offset",
    type=click.IntRange(0),
    help="The byte whose bit flips, whose block is overwritten, or at which the file ends. [default: drawn from the "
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
      cut-file     the file loses its end
      lose-file    the file is deleted

    `kill` or `stop` the node first, and `start` it afterwards.
    """
    seed = random.randrange(SEEDS) if seed is None else seed
    aim = Aim(DamageKind(kind) if kind else None, file, offset)
    damage, sentences = corruption.corrupt(run_dir, name, aim, seed, force=force)
    offset = None if damage.kind is DamageKind.LOSE_FILE else damage.offset
    view.done(sentences, node=name, kind=damage.kind.value, file=damage.file.name, offset=offset, seed=seed)


@verb("clean")
def clean(view: View, run_dir: RunDir) -> None:
    """Delete the data and the logs of a stopped cluster."""
    if not run_dir.is_used:
        view.done([f"there is nothing to delete in {run_dir.path}"])
        return
    run_dir.remove()
    view.done([f"deleted the cluster in {run_dir.path}: data and logs"])


for _fault, _verb in commands.FAULT_NAMES.items():
    verbs.add_command(verbs.commands[_fault], _verb)
for _own in (bench, chaos, check, compare, doctor, loadtests, report, scenario, sweep):
    verbs.add_command(_own)
