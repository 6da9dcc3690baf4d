"""Looking at a running cluster from outside: the supervisor's facts, each node's ``/status``, the kernel's counters."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from dkv_harness.cluster import security, shards
from dkv_harness.cluster.control import ask
from dkv_harness.cluster.exchange import Credentials, Reply, Unanswered, exchange, get_all
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.survey import (
    FIRST_LEVEL,
    Member,
    State,
    Survey,
    Word,
    damage_of,
    decisions,
    sightings,
    troubles_of,
)

STATUS_S = 1.0
"""A node that runs answers within milliseconds; one that is paused never does."""
TABLE_S = 5.0
"""Only a node that has just answered is asked, and without its table the cluster would seem to have one group."""
CPU_SAMPLE_S = 0.1
"""Over which the CPU share is measured, where it is asked for."""


def survey(run_dir: RunDir, *, detailed: bool = False) -> Survey:
    """Ask everybody, once. ``detailed``: how gossip sees them, memory and CPU as well (takes CPU_SAMPLE_S)."""
    facts = ask(run_dir, "state")["nodes"]
    running = [node for node in facts if node["running"]]
    paths = ("/status", "/nodes") if detailed else ("/status",)
    credentials = security.credentials(run_dir)
    replies = get_all([(node["rest"], path) for path in paths for node in running], STATUS_S, credentials)
    words = {node["name"]: _word(node, reply) for node, reply in zip(running, replies, strict=False)}
    damages = {node["name"]: _damage(node, reply) for node, reply in zip(running, replies, strict=False)}
    views = zip(running, replies[len(running) :], strict=False)
    bodies = {node["name"]: reply.body for node, reply in views if reply and words[node["name"]]}
    seen = sightings([node["name"] for node in facts], bodies)
    usage = _usage([node["pid"] for node in running]) if detailed else {}
    members = tuple(_member(node, words.get(node["name"]), usage, credentials.scheme) for node in facts)
    found = Survey(
        tuple(replace(m, gossip=seen.nodes.get(m.name, {}), damage=damages.get(m.name, "")) for m in members),
        strangers=seen.strangers,
    )
    autopilot = decisions(bodies.get(found.leader.name)) if found.leader else ()
    return replace(found, autopilot=autopilot, table=_table(found, credentials))


def _table(found: Survey, credentials: Credentials) -> shards.Table | None:
    """The leader's. Without one it is the newest of all that answer."""
    asked = [found.leader] if found.leader else [member for member in found.members if member.word]
    replies = get_all([(member.rest, shards.PATH) for member in asked], TABLE_S, credentials)
    return shards.newest((shards.table_of(reply.body) for reply in replies if reply), None)


def is_ours(node: dict[str, Any], credentials: Credentials) -> bool:
    """Whether the supervisor's child is who answers at the node's address: another process may have got its port."""
    try:
        return _is_from(exchange(node["rest"], "GET", "/status", timeout_s=STATUS_S, credentials=credentials), node)
    except Unanswered:
        return False


def _is_from(reply: Reply, node: dict[str, Any]) -> bool:
    return reply.status == 200 and isinstance(reply.body, dict) and reply.body.get("pid") == node["pid"]


def name_of(identity: str) -> str:
    """``n1.3f9a2c1b`` → ``n1``: names have no dot, so this is the identity without its incarnation."""
    return identity.partition(".")[0]


def _damage(node: dict[str, Any], reply: Reply | None) -> str:
    return damage_of(reply.body.get("damage")) if reply is not None and _is_from(reply, node) else ""


def _word(node: dict[str, Any], reply: Reply | None) -> Word | None:
    """None if it did not answer, or is still starting."""
    if reply is None or not _is_from(reply, node):
        return None
    body = reply.body
    try:
        return Word(
            role=str(body["role"]),
            term=int(body["term"]),
            commit=int(body["commit_index"]),
            applied=int(body["applied_index"]),
            voters=tuple(sorted(name_of(str(identity)) for identity in body.get("voters", ()))),
            troubles=troubles_of(body.get("troubles", ())),
            clock_s=body["wall_ms"] / 1000 - time.time() if "wall_ms" in body else None,
            version=str(body.get("version", "")),
            feature_level=int(body.get("feature_level", FIRST_LEVEL)),
            replicas=shards.replicas_of(body),
            identity=str(body.get("identity", "")),
        )
    except (KeyError, TypeError, ValueError):
        return None


def _member(node: dict[str, Any], word: Word | None, usage: dict[int, tuple[int, float]], scheme: str) -> Member:
    memory_bytes, cpu_percent = usage.get(node["pid"], (None, None))
    return Member(
        name=node["name"],
        rest=node["rest"],
        state=state_of(node),
        pid=node["pid"],
        exit_code=node["exit_code"],
        word=word,
        memory_bytes=memory_bytes,
        cpu_percent=cpu_percent,
        log_start=node["log_start"],
        gossip_rpc=node["gossip_rpc"],
        scheme=scheme,
        zone=node.get("zone", ""),
    )


def state_of(node: dict[str, Any]) -> State:
    """What the supervisor's facts about a node, and the kernel, say of its process."""
    if node["running"]:
        return State.PAUSED if is_paused(node["pid"]) else State.RUNNING
    if node["asked"] == "kill":
        return State.KILLED
    return State.STOPPED if node["asked"] in ("stop", "nothing") or node["exit_code"] == 0 else State.DEAD


def is_paused(pid: int) -> bool:
    """Whether the process stands still by SIGSTOP."""
    import psutil  # 60 ms of imports that nodes which are starting would rather have

    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.Error:
        return False


def _usage(pids: list[int]) -> dict[int, tuple[int, float]]:
    """Process id → (resident bytes, per cent of one core)."""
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
