"""``survey`` collects the state of a running cluster, for the subcommands and for the waits of ``Cluster``.

It combines what the supervisor (the nodes' parent process) knows about each process, each node's ``/status``, and the
operating system's counters.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from dkv_harness.cluster import security, shards
from dkv_harness.cluster.control import ask
from dkv_harness.cluster.exchange import Credentials, KeptConnections, body_of, get_all
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.status import NodeStatus, status_of
from dkv_harness.cluster.survey import (
    Member,
    Sightings,
    State,
    Survey,
    decisions,
    sightings,
)

STATUS_S = 1.0
"""The timeout for ``/status``. A running node answers within milliseconds, and a paused one is not asked."""
TABLE_S = 5.0
"""The timeout for the shard table. It is long, because without the table the cluster would seem to have one group."""
CPU_SAMPLE_S = 0.1
"""The time over which a node's processor use is measured."""


def survey(run_dir: RunDir, *, detailed: bool = False, kept: KeptConnections | None = None) -> Survey:
    """Query the supervisor and every node once, and return the result.

    ``detailed`` adds gossip states, memory and CPU use, which takes CPU_SAMPLE_S longer. A caller that polls passes
    ``kept``, which is used with TLS: a handshake with each node for each poll would take most of a core.
    """
    facts = ask(run_dir, "state")["nodes"]
    running = [node for node in facts if state_of(node) is State.RUNNING]
    paths = ("/status", "/nodes") if detailed else ("/status",)
    credentials = security.credentials(run_dir)
    kept = kept if credentials.ca else None
    replies = get_all([(node["rest"], path) for path in paths for node in running], STATUS_S, credentials, kept)
    statuses = {node["name"]: status_of(reply, pid=node["pid"]) for node, reply in zip(running, replies, strict=False)}
    views = zip(running, replies[len(running) :], strict=False)
    bodies = {node["name"]: body_of(reply) for node, reply in views if statuses[node["name"]]}
    seen = sightings([node["name"] for node in facts], bodies)
    usage = usage_of([node["pid"] for node in facts if node["running"]]) if detailed else {}
    members = (
        member_of(node, state_of(node), statuses.get(node["name"]), seen, usage.get(node["pid"])) for node in facts
    )
    found = Survey(tuple(replace(member, scheme=credentials.scheme) for member in members), strangers=seen.strangers)
    autopilot = decisions(bodies.get(found.leader.name)) if found.leader else ()
    return replace(found, autopilot=autopilot, table=_table(found, credentials, kept))


def processes(run_dir: RunDir) -> Survey:
    """Return a survey of the processes alone. No node is asked, so none can delay it."""
    facts = ask(run_dir, "state")["nodes"]
    return Survey(tuple(member_of(node, state_of(node), None, Sightings(), None) for node in facts))


def _table(found: Survey, credentials: Credentials, kept: KeptConnections | None) -> shards.Table | None:
    """Return the leader's shard table or, without a leader, the newest one of any node."""
    asked = [found.leader] if found.leader else [member for member in found.members if member.status]
    replies = get_all([(member.rest, shards.PATH) for member in asked], TABLE_S, credentials, kept)
    return shards.newest((shards.table_of(reply.body) for reply in replies if reply), None)


def is_ours(node: dict[str, Any], credentials: Credentials) -> bool:
    """Whether the process that answers at the node's address is the supervisor's child, and not some other process."""
    (reply,) = get_all([(node["rest"], "/status")], STATUS_S, credentials)
    return status_of(reply, pid=node["pid"]) is not None


def member_of(
    node: dict[str, Any], state: State, status: NodeStatus | None, seen: Sightings, usage: tuple[int, float] | None
) -> Member:
    """Build a ``Member``. ``node`` is the supervisor's record of it, and ``usage`` is (resident bytes, % of a core)."""
    memory_bytes, cpu_percent = usage or (None, None)
    return Member(
        name=node["name"],
        rest=node["rest"],
        state=state,
        pid=node["pid"],
        exit_code=node["exit_code"],
        status=status if status and status.role else None,
        memory_bytes=memory_bytes,
        cpu_percent=cpu_percent,
        log_start=node["log_start"],
        gossip_rpc=node["gossip_rpc"],
        gossip=seen.nodes.get(node["name"], {}),
        zone=node.get("zone", ""),
        damage=str(status.damage) if status and status.damage else "",
    )


def state_of(node: dict[str, Any]) -> State:
    """Return the state of a node's process, from the supervisor's record ``node`` and from the kernel."""
    if node["running"]:
        return State.PAUSED if cpu_share(node) == 1 and is_paused(node["pid"]) else State.RUNNING
    if node["asked"] == "kill":
        return State.KILLED
    return State.STOPPED if node["asked"] in ("stop", "nothing") or node["exit_code"] == 0 else State.DEAD


def cpu_share(node: dict[str, Any]) -> float:
    """Return the fraction of the time for which the node may run. It is 1 if an older supervisor does not report it."""
    return float(node.get("cpu_share", 1))


def is_paused(pid: int) -> bool:
    """Whether the process is stopped by SIGSTOP."""
    import psutil  # Imported late: it takes 60 ms of CPU time, which starting nodes need more.

    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.Error:
        return False


def usage_of(pids: list[int]) -> dict[int, tuple[int, float]]:
    """Measure the processes, and return process id → (resident bytes, per cent of one core)."""
    import psutil

    found: dict[int, tuple[int, float]] = {}
    processes = []
    for pid in pids:
        try:
            process = psutil.Process(pid)
            process.cpu_percent()
            processes.append(process)
        except psutil.Error:
            continue
    time.sleep(CPU_SAMPLE_S)
    for process in processes:
        try:
            found[process.pid] = (process.memory_info().rss, process.cpu_percent())
        except psutil.Error:
            continue
    return found
