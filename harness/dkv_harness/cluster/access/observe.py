"""Collects the cluster's status (a ``Survey``) from the supervisor's process records and the nodes' replies.

The supervisor is the nodes' parent process. ``survey_nodes`` queries dkv's nodes, for commands, experiments and load
tests alike. Its counterpart for other systems is ``systems.clients.adapted_client.survey_adapted``.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any

import msgspec
lazy import psutil

from dkv_harness.cluster.access import security
from dkv_harness.cluster.access.exchange import Caller, Credentials, KeptConnections, Reply, body_of, get_all
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.tree_usage import TreeMeter, tree_of
from dkv_harness.cluster.supervision.control import ask, services_in
from dkv_harness.survey import shards
from dkv_harness.survey.status import Digest, NodeStatus
from dkv_harness.survey.survey import Answers, Member, State, Survey, survey_of

DIGESTS = "/hashkv"
GOSSIP = "/nodes"
"""The optional HTTP paths that ``survey_nodes`` can request besides ``/status``.

``DIGESTS`` returns hashes of the node's data, and ``GOSSIP`` returns the members that the node knows through gossip.
"""
STATUS_S = 1.0
"""The timeout for ``/status``. A running node answers within milliseconds, and a paused one is not asked."""
TABLE_S = 5.0
"""The timeout for fetching the shard table, which lists the cluster's Raft groups.

It is long because, if the request timed out, a sharded cluster would be shown as having only one group.
"""
CPU_SAMPLE_S = 0.1
"""The length of the interval over which a node's CPU use is measured."""


def survey(run_dir: RunDir, *, detailed: bool = False, kept: KeptConnections | None = None) -> Survey:
    """Query the supervisor and every node once, and return the cluster's status.

    ``detailed`` adds gossip states, memory and CPU use, which takes CPU_SAMPLE_S longer. A caller that polls should
    pass the connection pool ``kept``. The pool is used if the cluster has TLS, because a handshake with each node for
    each poll would take most of a core.
    """
    credentials = security.credentials(run_dir)
    kept = kept if credentials.ca else None
    started = processes(run_dir, credentials.scheme)
    found = survey_nodes(started.members, credentials, [GOSSIP] if detailed else [], kept)
    found = replace(found, services=started.services)
    if detailed:
        found = with_usage(found)
    return replace(found, table=shard_table(found, credentials, kept), conditions=started.conditions)


def processes(run_dir: RunDir, scheme: str = "http") -> Survey:
    """Return the cluster's status from the supervisor's process records only.

    No node is queried, so a slow node cannot delay the call.
    """
    state = ask(run_dir, "state")
    members = tuple(process_of(node, scheme) for node in state["nodes"])
    return Survey(members, conditions=state["conditions"], services=tuple(map(process_of, services_in(state))))


def survey_nodes(
    members: Sequence[Member], credentials: Caller, also: Collection[str] = (), kept: KeptConnections | None = None
) -> Survey:
    """Query the running dkv nodes in parallel, and return the cluster's status.

    ``also`` lists the paths to request besides ``/status``: ``DIGESTS``, ``GOSSIP`` or both. If a member's pid is
    known, a reply that has a different pid is ignored.
    """
    running = [member for member in members if member.state is State.RUNNING]
    requests = [(member.rest, path) for path in ("/status", *also) for member in running]
    replies = dict(zip(requests, get_all(requests, STATUS_S, credentials, kept), strict=True))
    return survey_of(members, {member.name: _answers_of(member, replies) for member in running})


def _answers_of(member: Member, replies: Mapping[tuple[str, str], Reply | None]) -> Answers:
    reply = replies[member.rest, "/status"]
    status = status_of(reply) if member.pid is None else status_of(reply, pid=member.pid)
    body = reply.body if reply and isinstance(reply.body, dict) else {}
    return Answers(
        status=status,
        digest=digest_of(replies.get((member.rest, DIGESTS))),
        gossip=body_of(replies.get((member.rest, GOSSIP))),
        error_code=str(body.get("code", "")) if body and status is None else None,
    )


def status_of(reply: Reply | None, **expected: Any) -> NodeStatus | None:
    """Decode a node's reply to ``/status``, or return None if the reply is invalid.

    ``expected`` gives values that the reply's fields must have, such as ``pid=123``. Call this as soon as the reply
    arrives, because it compares the node's clock with the current time.
    """
    body = body_of(reply, **expected)
    if not body:
        return None
    try:
        status = msgspec.convert(body, NodeStatus)
    except msgspec.ValidationError:
        return None
    clock_s = None if status.wall_ms is None else status.wall_ms / 1000 - time.time()
    return msgspec.structs.replace(status, voters=tuple(sorted(status.voters)), clock_s=clock_s)


def digest_of(reply: Reply | None) -> Digest | None:
    """Decode a reply of ``/hashkv``, or return None if it is not a digest."""
    try:
        return msgspec.convert(body_of(reply), Digest)
    except msgspec.ValidationError:
        return None


def shard_table(found: Survey, credentials: Caller, kept: KeptConnections | None) -> shards.Table | None:
    """Fetch the shard table from the leader. If there is no leader, return the newest table that any node has."""
    asked = [found.leader] if found.leader else [member for member in found.members if member.status]
    replies = get_all([(member.rest, shards.PATH) for member in asked], TABLE_S, credentials, kept)
    return shards.newest((shards.table_of(reply.body) for reply in replies if reply), None)


def is_ours(node: dict[str, Any], credentials: Credentials) -> bool:
    """Whether the process that answers at the node's address is the supervisor's child, and not some other process."""
    (reply,) = get_all([(node["rest"], "/status")], STATUS_S, credentials)
    return status_of(reply, pid=node["pid"]) is not None


def process_of(node: dict[str, Any], scheme: str = "http") -> Member:
    """Build a ``Member`` from the supervisor's record of a node or a service, without querying that process."""
    return Member(
        name=node["name"],
        rest=node["rest"],
        state=state_of(node),
        pid=node["pid"],
        exit_code=node["exit_code"],
        log_start=node["log_start"],
        gossip_rpc=node.get("gossip_rpc", ""),
        scheme=scheme,
        zone=node.get("zone", ""),
    )


def state_of(node: dict[str, Any]) -> State:
    """Return the state of a node's process, from the supervisor's record ``node`` and from the kernel."""
    if node["running"]:
        return State.PAUSED if node["cpu_share"] == 1 and is_paused(node["pid"]) else State.RUNNING
    if node["asked"] == "kill":
        return State.KILLED
    return State.STOPPED if node["asked"] in ("stop", "nothing") or node["exit_code"] == 0 else State.DEAD


def is_paused(pid: int) -> bool:
    """Whether the process is stopped by SIGSTOP."""
    try:
        return bool(_process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.Error:
        return False


@lru_cache(maxsize=256)
def _process(pid: int) -> Any:
    """Return a cached ``psutil.Process`` for the pid.

    Creating the object costs more than querying it, and status polls query it many times a second.
    """
    return psutil.Process(pid)


def with_usage(found: Survey) -> Survey:
    """Return the cluster's status with each process's memory and CPU use added. This takes CPU_SAMPLE_S."""
    members = {member.name: member for member in found.members}
    watched = {}
    for member in found.members:
        if member.pid is not None:
            with suppress(psutil.Error):
                watched[member.name] = psutil.Process(member.pid)
                watched[member.name].cpu_percent()
    meters = {service.pid: TreeMeter() for service in found.services if service.pid is not None}
    for pid, meter in meters.items():
        meter.read(tree_of(pid))
    time.sleep(CPU_SAMPLE_S)
    for name, process in watched.items():
        with suppress(psutil.Error):
            memory_bytes = process.memory_info().rss
            members[name] = replace(members[name], memory_bytes=memory_bytes, cpu_percent=process.cpu_percent())
    services = tuple(with_tree_usage(service, meters) for service in found.services)
    return replace(found, members=tuple(members.values()), services=services)


def with_tree_usage(service: Member, meters: Mapping[int, TreeMeter]) -> Member:
    """Add what a service's processes have used since its meter was last read. ``meters`` are by the services' pids."""
    if service.pid is None or (usage := meters[service.pid].read(tree_of(service.pid))) is None:
        return service
    return replace(service, memory_bytes=usage.memory_bytes, cpu_percent=round(usage.cpu_percent, 1))
