"""Starts a new or stopped cluster, and waits until it accepts a write, all nodes vote, and its health is stable.

The steps are ``prepare``, ``launch`` and ``wait_serving``. ``give_up`` and ``end`` stop a cluster.
"""

import os
import shutil
import signal
import subprocess
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace

from dkv.notation import counted
from dkv_harness.cluster import steadiness
from dkv_harness.cluster.access import observe, security
from dkv_harness.cluster.access.exchange import Credentials, Reply, Unanswered, exchange
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.configuration import conditions, node_flags, ports, roster
from dkv_harness.cluster.configuration.ports import Held
from dkv_harness.cluster.configuration.roster import Places, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.configuration.spec import DKV, ClusterSpec, words_of
from dkv_harness.cluster.file_damage import damage_log
from dkv_harness.cluster.processes.process import module_command
from dkv_harness.cluster.supervision.control import ask
from dkv_harness.cluster.verbs import moves
from dkv_harness.errors import Refused, Undecided
from dkv_harness.runtime import linux
from dkv_harness.runtime.awake_clock import AwakeDeadline
from dkv_harness.survey.catch_up_deadline import CatchUpDeadline
from dkv_harness.survey.survey import Survey, quorum
from dkv_harness.survey.wording import causes

NODE_COMMAND = (*module_command("dkv"), "serve")
NODES_PER_PROCESSOR = 15
"""The maximum number of nodes per CPU that ``up`` starts without ``--force``.

A node needs a second of CPU time to start, and 2 % of a CPU when idle. So most of the machine is left for load.
"""
NODE_BYTES = 100 << 20
"""The memory that is budgeted for a node: about 71 MiB at rest, and room for some data."""
SERVE_S = 60.0
"""The timeout for a starting cluster to accept its first write.

A long timeout does not delay error reports: a node that fails to start exits, and the exit is noticed at once.
"""
VOTERS_S = 30.0
"""The minimum timeout for all nodes to become voters, counted from the first write."""
VOTER_S = 3.0
"""The wait per node for a starting cluster's nodes to become voters.

The total timeout is ``max(VOTERS_S, VOTER_S * number of nodes)``.
"""
WRITE_S = 2.0
"""The timeout of one attempt at the test write that shows that a starting cluster works.

It is longer than an election, because the node may hold the request until there is a leader.
"""
ATTEMPT_PAUSE_S = 0.02
"""The pause between attempts to reach a starting cluster, so that polling takes little CPU time from the nodes."""
REFUSED_S = 3.0
"""How long a node must keep refusing the first write with a non-retryable error before the start fails.

The wait lets a leader with a full disk hand over to a node that has free space.
"""
NO_SPACE = "NO_SPACE"
"""The error code for a full disk.

Nodes mark this error as retryable. While a cluster starts it is treated as permanent, because waiting frees no space.
"""
OTHER_UP_S = 20.0
"""How long ``up`` waits for another ``up`` that has no supervisor. After that, the other one is taken for suspended."""
PROBE_KEY = "dkv-harness/up"
SUPERVISOR_LOG_LINES = 20
STOP_SLACK_S = 5.0
"""The extra wait after the grace period, for SIGKILL to work and for the supervisor's reply to arrive."""


@dataclass(frozen=True, slots=True)
class PreparedCluster:
    """A cluster that is ready for ``launch``: its list of nodes (the roster), and its reserved ports (``held``).

    ``is_known`` is True if the run directory already contained a cluster. ``resumed`` is True if that existing cluster
    also has stored data.
    """

    roster: Roster
    is_known: bool
    held: Held

    @property
    def resumed(self) -> bool:
        return self.is_known and self.roster.founded


@dataclass(frozen=True, slots=True)
class Serving:
    """The result of starting a cluster: its status, and the time at which each stage of the start was completed.

    The times are in seconds since the command began.
    """

    first_write_s: float
    all_voters_s: float | None
    """The time until all nodes were voters, or None if that timed out."""
    survey: Survey
    settled_s: float | None = None
    """The seconds from the start until the Raft groups were balanced, or None if that timed out.

    Balanced means that no slots, replicas or leaders were left to move.
    """


def prepare(run_dir: RunDir, spec: ClusterSpec, places: Places = lambda _: roster.HERE) -> PreparedCluster:
    """Load or create the roster, reserve the cluster's ports, and create its keys and certificates.

    Raises Refused if the directory's cluster is running, or differs from the one that is asked for. ``encrypted`` gives
    a new cluster a gossip key, and cannot be switched on later. ``tls`` and ``tokens`` can be switched on later, and
    then stay on.
    """
    _refuse_if_running(run_dir)
    known = run_dir.load()
    if known is not None:
        _check_same(run_dir, known, spec.nodes, spec.encrypted)
    roster.check_count(spec.count)
    with ExitStack() as undo:
        held = _hold_ports(known) if known else ports.take(range(1, spec.count + 1), spec.port_offset)
        undo.callback(held.close)
        made = known or roster.new_roster(spec.count, held.offset, NODE_COMMAND, places=places, **spec.node_options())
        command = () if spec.node_command is None else words_of(spec.node_command)
        made = _startable(roster.with_command(made, command, NODE_COMMAND))
        made = replace(made, layout=made.layout.changed_by(spec.layout), **spec.switched_on())
        if spec.encrypted and known is None:
            run_dir.make_gossip_key()
        security.prepare(run_dir, made)
        run_dir.save(made)
        undo.pop_all()
    return PreparedCluster(made, known is not None, held)


@contextmanager
def one_up_at_a_time(run_dir: RunDir) -> Iterator[None]:
    """Wait until no other ``up`` works in the directory, and make others wait during the block.

    Raises Refused once the other one's cluster runs. The directory's own lock cannot do this, because the roster is
    written and the ports are reserved before there is a supervisor to hold that lock.
    """
    name = f"up/{zlib.crc32(bytes(run_dir.path))}"
    deadline = AwakeDeadline(OTHER_UP_S)
    while (claim := ports.claim(name)) is None and not deadline.is_over:
        _refuse_if_running(run_dir)
        time.sleep(ATTEMPT_PAUSE_S)
    with claim or nullcontext():
        yield


def _refuse_if_running(run_dir: RunDir) -> None:
    if (pid := run_dir.supervisor_pid()) is not None:
        raise Refused(
            f"a cluster is running in {run_dir.path} (supervisor {pid}), so nothing was started: `dkv-harness status` "
            "shows it, `dkv-harness down` stops it"
        )


def _check_same(run_dir: RunDir, known: Roster, count: int | None, encrypted: bool) -> None:
    """Raise Refused if the options ask for a different cluster than the directory holds."""
    if count not in (None, len(known.nodes)):
        raise Refused(
            f"{run_dir.path} holds a cluster of {len(known.nodes)} ({', '.join(known.names)}): `dkv-harness up "
            f"{len(known.nodes)}` starts it again, then `add` and `leave` change its size; `clean` deletes it"
        )
    if encrypted and not known.encrypted:
        raise Refused(
            f"{run_dir.path} holds a cluster that gossips without a key, and --gossip-key and --production can add "
            "one only to a new cluster: `dkv-harness up` starts it again as it was, `clean` deletes it"
        )


def check_room(count: int) -> None:
    """Raise Refused if ``count`` new nodes are more than this machine can be expected to hold."""
    roster.check_count(count)
    processors = linux.processors()
    free_bytes = linux.free_memory_bytes()
    if count > (most := room(processors, free_bytes)):
        raise Refused(
            f"{count} nodes are more than this machine can be expected to hold, which is {most}: "
            f"{NODES_PER_PROCESSOR} for each of its CPUs ({processors}), and {NODE_BYTES >> 20} MiB for each node "
            f"(free: {free_bytes >> 20} MiB). `up --force` starts them anyway"
        )


def room(processors: int, free_bytes: int) -> int:
    """Return how many nodes a machine with this many CPUs and this much free memory can run, but at least 1."""
    return max(1, min(processors * NODES_PER_PROCESSOR, free_bytes // NODE_BYTES))


def passed_over(plan: PreparedCluster, port_offset: int, fault_ports: bool | None) -> list[str]:
    """Return a warning for each option that had no effect. ``fault_ports`` is None if that option was not given."""
    warnings = []
    known = plan.roster
    asked, got = (ports.ports_of(1, offset).rest for offset in (port_offset, known.offset))
    if plan.is_known and port_offset not in (0, known.offset):
        warnings.append(f"WARNING: its ports still begin at {got}: --port-offset applies only to new clusters")
    elif not plan.is_known and asked != got:
        warnings.append(f"WARNING: the ports from {asked} on are taken; these nodes' begin at {got}")
    if plan.is_known and fault_ports not in (None, known.fault_ports):
        flag = "--fault-port" if fault_ports else "--no-fault-port"
        warnings.append(f"WARNING: the cluster stays as it is: {flag} applies only to new clusters")
    if known.system == DKV and (flags := node_flags.overridden(known)):
        warnings.append(f"WARNING: the testbed overrides these settings of --node-command: {', '.join(flags)}")
    return warnings + conditions.inexact(link_s=known.round_trip_s, flush_s=known.flush_s)


def _startable(known: Roster) -> Roster:
    """Return the roster, or raise Refused if the program that starts its nodes does not exist."""
    program = known.command[0] if known.command else ""
    if shutil.which(program) is None:
        raise Refused(f"{program!r}, which starts the nodes, was not found: choose another with --node-command")
    return known


def _hold_ports(known: Roster) -> Held:
    """Reserve the ports that an existing cluster used before.

    The cluster cannot move to other ports, because the nodes' addresses are stored in its data.
    """
    try:
        return ports.keep([node.ports for node in known.nodes], known.offset)
    except ports.Taken as taken:
        ((name, address),) = (
            (node.name, address)
            for node in known.nodes
            for port, address in zip(node.ports, node.addresses, strict=True)
            if port == taken.port
        )
        raise Refused(
            f"{address}, where {name} listens, is taken by another process: stop that process first (for another "
            "cluster, run `dkv-harness down` in its folder). If there is no such process, a closed connection still "
            "holds the port: retry in a minute"
        ) from None


def launch(
    run_dir: RunDir, held: Held, *, attached: bool, is_temporary: bool = False, allowed_hosts: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    """Start the supervisor, which starts the nodes, and hand the ``held`` ports over to it.

    An ``attached`` supervisor dies with this process, however this process ends. With ``is_temporary`` it then deletes
    the run directory. ``allowed_hosts`` are the names that the nodes accept in the ``Host`` header; if there are none,
    they accept all.
    """
    command = [*module_command("dkv_harness.cluster.supervision.supervisor"), "--dir", str(run_dir.path)]
    if attached:
        command += ["--parent", str(os.getpid()), *(["--temporary"] if is_temporary else [])]
    if allowed_hosts:
        command += ["--allowed-hosts", ",".join(allowed_hosts)]
    with closing(held), run_dir.supervisor_log.open("ab") as log:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,  # Ctrl-C must reach only this command, which then stops the nodes in order.
            pass_fds=held.descriptors,
        )


def wait_serving(cluster: Cluster, supervisor: subprocess.Popen[bytes], began: float) -> Serving:
    """Wait until a starting cluster is fully in service, and return how long each stage took.

    The stages are: the first write succeeds, all nodes are voters, the Raft groups have nothing left to move, and no
    election or reconnection is under way. ``began`` is ``time.time()`` at the start of the command. Raises NodeDied as
    soon as any node exits.
    """
    wait_supervisor(cluster.run_dir, supervisor, AwakeDeadline(SERVE_S))
    cluster.say("waiting for the first write")
    try:
        writer = _first_write(cluster, CatchUpDeadline(SERVE_S))
    except Refused:
        if supervisor.poll() is not None:  # Report the supervisor's end, of which the refusal is only a consequence.
            raise Refused(_with_supervisor_log(cluster.run_dir, "the supervisor ended")) from None
        raise
    first_write_s = time.time() - began
    known = cluster.run_dir.load()
    ask(cluster.run_dir, "founded")
    names = [node["name"] for node in ask(cluster.run_dir, "state")["nodes"]]
    deadline = CatchUpDeadline(max(VOTERS_S, VOTER_S * len(names)))

    def all_vote(survey: Survey) -> bool:
        started = {name for name in names if survey.member(name).status}
        voters = started.intersection(survey.voters)
        if not deadline.progress:
            counts = f"{len(names)} nodes: {len(started)} running, {len(voters)} voting"
            cluster.say(f"the first write succeeded after {first_write_s:.2f} s; {counts}")
        return len(voters) == len(names)

    all_voters_s = settled_s = None
    try:
        cluster.wait_until(all_vote, deadline, counted(len(names), "voter"), names)
        all_voters_s = time.time() - began
        moves.settle(cluster, known.layout.groups_for(len(names)) if known else 1, names)
        settled_s = time.time() - began
        steadiness.wait(cluster, names, is_resumed=known is not None and known.founded)
    except Undecided:
        pass  # The cluster serves anyway, and the status table shows what is missing.
    _write_at_leader(writer, {"cmd": "delete", "key": PROBE_KEY}, cluster.credentials)
    return Serving(first_write_s, all_voters_s, cluster.survey(detailed=True), settled_s)


def wait_supervisor(run_dir: RunDir, supervisor: subprocess.Popen[bytes], deadline: AwakeDeadline) -> None:
    """Wait until this supervisor answers. Raises Refused, with the end of its log, if it does not."""
    while not _answers(run_dir, supervisor.pid):
        if supervisor.poll() is not None or deadline.is_over:
            raise Refused(_with_supervisor_log(run_dir, "the supervisor did not start"))
        time.sleep(ATTEMPT_PAUSE_S)


def _with_supervisor_log(run_dir: RunDir, what: str) -> str:
    log = run_dir.supervisor_log.read_text("utf-8", errors="replace").splitlines()[-SUPERVISOR_LOG_LINES:]
    return f"{what}; its last output:\n" + "\n".join(f"  {line}" for line in log)


def _answers(run_dir: RunDir, pid: int) -> bool:
    """Whether the supervisor that answers in the run directory is the process ``pid``.

    A different supervisor answers if a concurrent ``up`` got the directory's lock first.
    """
    try:
        return bool(ask(run_dir, "state")["pid"] == pid)
    except Refused:
        return False


def _first_write(cluster: Cluster, deadline: CatchUpDeadline) -> str:
    """Try a write on each node until one acknowledges it, and return that node's address.

    Raises Refused if a node keeps giving a non-retryable error, and Undecided at the deadline.
    """
    refusals = Refusals()
    credentials = cluster.credentials
    next_survey = AwakeDeadline(WRITE_S)
    while not deadline.is_over:
        if next_survey.is_over:  # The majority may need a node that is still catching up.
            cluster.follow_progress(deadline, cluster.survey(), "the first write")
            next_survey = AwakeDeadline(WRITE_S)
        for node in ask(cluster.run_dir, "state")["nodes"]:
            if node["exit_code"] is not None:
                cluster.raise_if_dead(observe.survey(cluster.run_dir), [node["name"]])
            address = node["rest"]
            if not observe.is_ours(node, credentials):
                continue
            address, reply = _write_at_leader(address, {"cmd": "set", "key": PROBE_KEY, "val": "serving"}, credentials)
            if reply is not None and reply.status == 200:
                return str(address)
            refusals.hear(address, reply)
        _raise_if_majority_damaged(cluster)
        time.sleep(ATTEMPT_PAUSE_S)
    raise Undecided(
        f"no write was acknowledged within {SERVE_S:g} s{refusals.last}; `dkv-harness logs` shows the nodes' logs"
    )


def _raise_if_majority_damaged(cluster: Cluster) -> None:
    """Raise Refused if so many nodes have damaged files that no healthy majority is left.

    Damaged nodes wait for a healthy majority, so no write would ever succeed.
    """
    run_dir = cluster.run_dir
    known = cluster.run_dir.load()
    if known is None or not any(damage_log.read(run_dir.out(name)).is_pending for name in known.names):
        return
    survey = cluster.survey()
    if sum(not member.damage for member in survey.members) < quorum(len(survey.members)):
        raise Refused(
            "too few nodes are healthy for it to serve, and the data stay as they are:\n  "
            + "\n  ".join(causes(survey))
        )


class Refusals:
    """Tracks the errors with which the nodes of a starting cluster refuse a test write, to detect a permanent failure.

    Most causes are temporary, such as an election or a node that is still starting. A full disk is permanent, unless
    another node takes over as leader.
    """

    def __init__(self) -> None:
        self.last = ""
        self._definite: dict[str, AwakeDeadline] = {}

    def hear(self, address: str, reply: Reply | None) -> None:
        """Record a node's reply. Raises Refused once that node has given only non-retryable errors for REFUSED_S."""
        if reply is None:
            return
        self.last = f"; the node at {address} says: {reply.error}"
        body = reply.body if isinstance(reply.body, dict) else {}
        if body.get("code") != NO_SPACE and body.get("retryable") is not False:
            self._definite.pop(address, None)
        elif address not in self._definite:
            self._definite[address] = AwakeDeadline(REFUSED_S)
        elif self._definite[address].is_over:
            raise Refused(f"the node at {address} takes no writes: {reply.error}")


def _write_at_leader(address: str, command: dict[str, str], credentials: Credentials) -> tuple[str, Reply | None]:
    """Send a command and follow one redirect. Return the last address that was asked, and its reply."""
    reply = _write(address, command, credentials)
    if reply is not None and reply.status == 307 and (leader := _location(reply)):
        return leader, _write(leader, command, credentials)
    return address, reply


def _write(address: str, command: dict[str, str], credentials: Credentials) -> Reply | None:
    try:
        return exchange(address, "POST", "/", command, timeout_s=WRITE_S, credentials=credentials)
    except Unanswered:
        return None


def _location(reply: Reply) -> str:
    return reply.headers.get("location", "").partition("://")[2].partition("/")[0]


def give_up(supervisor: subprocess.Popen[bytes], grace_s: float) -> None:
    """Stop the supervisor that this command has started, and all its nodes. Return once the supervisor has exited."""
    supervisor.terminate()  # The supervisor stops its nodes, with its own grace period.
    try:
        supervisor.wait(timeout=grace_s + STOP_SLACK_S)
    except subprocess.TimeoutExpired:
        supervisor.kill()  # its nodes die with it
    supervisor.wait()


def end(run_dir: RunDir, grace_s: float) -> list[str]:
    """Stop all nodes and the directory's supervisor, even if another command started it.

    Return the nodes that had to be killed.
    """
    killed: list[str] = []
    try:
        killed = ask(run_dir, "down", grace_s + STOP_SLACK_S, grace_s=grace_s)["killed"]
    except Undecided:
        pass
    deadline = time.monotonic() + STOP_SLACK_S
    while (pid := run_dir.supervisor_pid()) is not None:
        if time.monotonic() > deadline:
            # This process holds the directory's lock, so it is the supervisor. Its nodes die with it.
            os.kill(pid, signal.SIGKILL)
            deadline += STOP_SLACK_S
        time.sleep(ATTEMPT_PAUSE_S)
    return killed
