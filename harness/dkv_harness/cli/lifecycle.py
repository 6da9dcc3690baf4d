"""The verbs that start, stop and delete a whole cluster: ``up``, ``down`` and ``clean``."""

import os
import random
import shlex
import shutil
import socket
import subprocess
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dkv.notation import counted
from dkv.protocol.addresses import machine_names
from dkv_harness.cli.options import node_options, setup_option
from dkv_harness.cli.verb import verb
from dkv_harness.cluster import acts, foreground, provisioning, setup_file, startup
from dkv_harness.cluster.access import security
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration import layout, ports, rundir
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import DKV, OF_DKV, ClusterSpec
from dkv_harness.cluster.operator import GRACE_S
from dkv_harness.cluster.setup_file import SetupFile
from dkv_harness.cluster.startup import PreparedCluster, Serving
from dkv_harness.cluster.verbs import moves
from dkv_harness.cluster.views.view import View
from dkv_harness.errors import HarnessError, Refused, UsageError
from dkv_harness.runtime import linux
from dkv_harness.survey.survey import Survey
lazy from dkv_harness.systems.supervised import adapted_cluster


@verb("up", "5 --detach")
@click.argument("count", type=click.IntRange(1), required=False)
@click.option("-d", "--detach", is_flag=True, help="Run in the background: return once the cluster serves.")
@setup_option
@click.option(
    "--system",
    metavar="NAME",
    help="Start another system instead of dkv: etcd, nats, … (see `chaos --help`), or package.module:Class. Such a "
    "cluster supports `kill`, `stop`, `start`, `restart`, `pause`, `resume`, `status`, `logs`, `top` and `ui`.",
)
@click.option(
    "--groups",
    metavar="N|per-node|auto",
    help=f"The number of Raft groups (shards), 1 to {layout.GROUPS_MAX}, or `per-node` for as many groups as nodes. "
    "You can raise it when you restart a stopped cluster. [default: 1]",
)
@click.option(
    "--replicas",
    type=click.IntRange(1),
    help="Replicas per Raft group. Group 1 always has a replica on every node. [default: 5]",
)
@click.option(
    "--zones",
    metavar="NAME,...",
    help="Zone names, such as a,b,c, assigned to the nodes round-robin. Each group's replicas are spread over "
    "the zones.",
)
@click.option("--node-command", help="The command that starts a node (default: this Python's dkv serve).")
@click.option(
    "--port-offset",
    type=click.IntRange(0, ports.OFFSET_MAX),
    default=0,
    help=f"A number to add to all ports of a new cluster. Without it, REST ports start at {ports.LOW.rest}, gossip at "
    f"{ports.LOW.gossip} and Raft at {ports.LOW.raft}. It is raised automatically if the ports are taken.",
)
@click.option(
    "--fault-port/--no-fault-port",
    "fault_ports",
    default=None,
    help=f"Give each new node a port for fault injection ({ports.LOW.fault} and up, on 127.0.0.1 only). `partition`, "
    "`isolate`, `slow-link` and `heal` need it. [default: yes]",
)
@click.option(
    "--gossip-key",
    "encrypted",
    is_flag=True,
    help="Encrypt gossip between the nodes, with a key that is generated in the run directory (gossip.key).",
)
@node_options
@click.option(
    "--force",
    is_flag=True,
    help="Start the nodes even if this machine seems to have too few CPUs or too little memory for them.",
)
def up(view: View, run_dir: RunDir, detach: bool, force: bool, setup_name: str | None, **options: Any) -> None:
    """Start a cluster of COUNT nodes, by default 3. A stopped cluster in the run directory resumes from its data.

    \b
    A file for --setup has the options' names as keys, and a table for each service:
      nodes = 5
      round-trip = "1ms"
      import = "seed.jsonl"
      [services.shop]
      command = "gunicorn app:app -b 127.0.0.1:$PORT"
      ready = "/healthz"
    """
    began = linux.process_began()  # Times are reported as the user sees them, including the interpreter's start.
    setup = setup_file.read(setup_name)
    asked = {**setup.options, **_given(options)}
    click.get_current_context().with_resource(startup.one_up_at_a_time(run_dir))
    run_dir.forget_failed_start()
    if "nodes" in asked and not force and run_dir.load() is None:
        startup.check_room(asked["nodes"])
    system = _system_for(run_dir, asked.get("system"))
    sharding = layout.Layout(asked.get("groups"), asked.get("replicas"), asked.get("zones", ()))
    spec = setup.spec({**asked, "system": system, "layout": sharding})
    if system != DKV:
        _up_adapted(view, run_dir, spec, asked, detach=detach)
        return
    with run_dir.ignored_by_git_if_new():
        plan = startup.prepare(run_dir, spec)
    not_done = startup.passed_over(plan, spec.port_offset, asked.get("fault_ports"))
    if not plan.resumed:
        provisioning.note_new(run_dir, setup)
    names = machine_names(socket.gethostname())
    supervisor = startup.launch(run_dir, plan.held, attached=not detach, allowed_hosts=names)
    cluster = Cluster(run_dir, random.Random(), lambda _: None)
    try:
        with view.progress() as cluster.say, _recording_restart(run_dir, plan):
            serving, dropped = cluster.dropping_removed(lambda _: startup.wait_serving(cluster, supervisor, began))
        with view.progress() as cluster.say:
            provided = _provide(cluster, setup)
        if setup.services:
            serving = replace(serving, survey=cluster.survey(detailed=True))
        plan = replace(plan, roster=run_dir.load() or plan.roster)
        _present(view, run_dir, plan, serving, detach, [*dropped, *provided, *not_done])
    except HarnessError, OSError, KeyboardInterrupt:
        startup.give_up(supervisor, GRACE_S)
        raise
    if not detach:
        _stay(view, cluster, supervisor, serving.survey)


def _given(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options that the command line gives, as ``ClusterSpec.of`` takes them. Raises UsageError."""
    sharding = layout.parse(options["groups"], options["replicas"], options["zones"])
    source_of = click.get_current_context().get_parameter_source
    given = {name: value for name, value in options.items() if source_of(name) is not ParameterSource.DEFAULT}
    given |= {name: value for name, value in asdict(sharding).items() if name in given}
    if "count" in given:
        given["nodes"] = given.pop("count")
    return given


def _provide(cluster: Cluster, setup: SetupFile) -> list[str]:
    """Import the set-up file's data if the cluster still lacks them, and start its services. Return messages."""
    run_dir = cluster.run_dir
    if setup.path is None and run_dir.logged_services:
        return [f"services start only with --setup, so these do not run: {', '.join(run_dir.logged_services)}"]
    if setup.import_file is None or run_dir.pending_import.exists():
        return provisioning.provide(cluster, setup)
    skipped = f"{setup.import_file.name} is imported only into a new cluster, which `dkv-harness clean` prepares"
    return [skipped, *provisioning.start_services(cluster, setup)]


def _recording_restart(run_dir: RunDir, plan: PreparedCluster) -> AbstractContextManager[None]:
    """Record the start of a cluster that has run before, since a load test may have outlasted its stop."""
    return acts.of_whole_cluster(run_dir, acts.UP) if plan.resumed else nullcontext()


def _system_for(run_dir: RunDir, asked: str | None) -> str:
    """Return the name of the system under test that ``up`` starts, such as dkv.

    Raises Refused if the run directory already holds a cluster of a different system than ``asked``.
    """
    if (known := run_dir.load()) is None:
        return asked or DKV
    if asked not in (None, known.system):
        raise Refused(
            f"{run_dir.path} holds a cluster of {known.system}: `up` without --system starts it, `clean` deletes it, "
            "and --dir names another run directory"
        )
    return known.system


def _up_adapted(view: View, run_dir: RunDir, spec: ClusterSpec, asked: Collection[str], *, detach: bool) -> None:
    for option in click.get_current_context().command.params:
        if option.name in (*OF_DKV, "fault_ports") and option.name in asked:
            raise UsageError(f"{'/'.join(option.opts + option.secondary_opts)} is for dkv, not for {spec.system}")
    with run_dir.ignored_by_git_if_new():
        plan = adapted_cluster.prepare(run_dir, spec)
    cluster = adapted_cluster.AdaptedCluster(run_dir, plan.roster, random.Random(), lambda _: None)
    supervisor = startup.launch(run_dir, plan.held, attached=not detach)
    try:
        with view.progress() as cluster.say, _recording_restart(run_dir, plan):
            version = cluster.wait_serving(supervisor)
        began = "restarted from the data in" if plan.resumed else "started as a new cluster in"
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
    click.get_current_context().close()  # This ends the turn, so that an `up` after `down` never waits for this one.
    try:
        foreground.watch(cluster, supervisor, survey, view)
    except foreground.Ended:
        why = "by another command" if cluster.run_dir.is_used else "because its run directory is gone"
        view.say(f"the cluster was stopped {why}")
        return
    except KeyboardInterrupt:
        pass
    with acts.of_whole_cluster(cluster.run_dir, acts.DOWN):
        foreground.stop(cluster, supervisor, view)


def _present(
    view: View, run_dir: RunDir, plan: PreparedCluster, serving: Serving, detach: bool, not_done: Sequence[str]
) -> None:
    survey = serving.survey
    names = plan.roster.names
    began = "restarted from the data in" if plan.resumed else "started as a new cluster in"
    sentences = [f"{counted(len(names), 'node')}, {began} {run_dir.path}"]
    sentences.append(f"the first write succeeded after {serving.first_write_s:.2f} s")
    if serving.all_voters_s is not None:
        sentences[-1] += f", all nodes were voters after {serving.all_voters_s:.2f} s"
        if serving.settled_s is None:
            sentences.append(f"WARNING: the groups have not settled within {moves.SETTLE_S:g} s")
        elif survey.groups:
            sentences[-1] += f", {len(survey.groups)} groups settled after {serving.settled_s:.2f} s"
    else:
        sentences.append(f"WARNING: not all nodes vote; the voters are {', '.join(survey.voters)}")
    if plan.roster.cpu and serving.settled_s is None:
        sentences.append(f"WARNING: --cpu {plan.roster.cpu:g} may be less than these nodes need when idle: raise it")
    if len(survey.voters) in (1, 2):
        few = ("a single voter", "two voters")[len(survey.voters) - 1]
        sentences.append(f"WARNING: {few} cannot tolerate a failure; that needs at least three")
    sentences += not_done
    if plan.roster.offset:  # The default addresses would reach another cluster, or none.
        sentences.append("the nodes are not at the usual addresses; for your programs, and for `dkv` in other folders:")
        sentences.append(f"export DKV_NODES={','.join(node.rest for node in plan.roster.nodes)}")
    if exports := security.exports(run_dir):
        sentences += ["the nodes require credentials; for your programs, and for `dkv` in other folders:", *exports]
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
    """Yield (label, command) pairs that suggest what the user can try on the new cluster.

    Each command works as printed, even if the user has not run the suggested ``export`` lines.
    """
    roster = plan.roster
    leader = survey.leader or survey.members[0]
    is_here = run_dir.path == rundir.find(None).path
    here = "" if is_here else f" --dir {shlex.quote(str(run_dir.path))}"
    reach = [] if is_here and not os.environ.get("DKV_NODES") else security.flags(run_dir, roster)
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
    with view.progress() as say, acts.of_whole_cluster(run_dir, acts.DOWN):
        say("stopping all nodes")
        killed = startup.end(run_dir, GRACE_S)
    sentences = [f"stopped all nodes; the data stays in {run_dir.path}"]
    view.done(sentences + [f"{name} did not stop in time and was killed" for name in killed])


@verb("clean")
def clean(view: View, run_dir: RunDir) -> None:
    """Delete the data and the logs of a stopped cluster."""
    if not run_dir.is_used:
        view.done([f"there is nothing to delete in {run_dir.path}"])
        return
    run_dir.remove()
    view.done([f"deleted the cluster in {run_dir.path}: data and logs"])


VERBS = (up, down, clean)
