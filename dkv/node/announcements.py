"""The JSON lines that a node writes to standard output to report its progress to the program that started it."""

import json
import logging
import os
from collections.abc import Mapping
from typing import Any

from dkv.cluster.gossip_agent import GossipAgent
from dkv.directory import MemberInfo

log = logging.getLogger(__name__)


def fault_port(port: int) -> None:
    _tell({"event": "fault_port", "port": port})


def ready(me: MemberInfo, cluster: str, gossip_agent: GossipAgent, leader: str | None, faults_at: int | None) -> None:
    event = {
        "event": "ready",
        "id": me.name,
        "identity": me.identity,
        "cluster": cluster,
        "rest": me.rest,
        "gossip": gossip_agent.address,
        "raft": me.raft,
        "pid": os.getpid(),
        "leader": leader,
    }
    if faults_at is not None:
        event["fault_port"] = faults_at
    if gossip_agent.rpc_address is not None:
        event["gossip_rpc"] = gossip_agent.rpc_address
    _tell(event)


def damaged(me: MemberInfo, what: str) -> None:
    _tell({"event": "damaged", "id": me.name, "rest": me.rest, "pid": os.getpid(), "what": what})


def duplicate(me: MemberInfo, original: str) -> None:
    _tell({"event": "duplicate", "id": me.name, "rest": me.rest, "pid": os.getpid(), "original": original})


def _tell(event: Mapping[str, Any]) -> None:
    """Write ``event`` to standard output as one line of JSON, for the program that started this node.

    A failure is only logged. The write bypasses Python's buffer, which would try again when the process ends.
    """
    try:
        os.write(1, f"{json.dumps(event)}\n".encode())
    except OSError as error:
        log.warning("the event %r could not be written to standard output: %s", event["event"], error.strerror)
