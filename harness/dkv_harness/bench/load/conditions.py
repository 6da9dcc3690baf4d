"""One look at the cluster under load: who leads, and what is wrong with it."""

from __future__ import annotations

import http.client
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dkv_harness.bench.load.targets import Access
from dkv_harness.bench.load.timeline import Condition
from dkv_harness.cluster import observe, partitions
from dkv_harness.cluster.rundir import RunDir
from dkv_harness.cluster.status import NO_LEADER
from dkv_harness.cluster.survey import State
from dkv_harness.errors import HarnessError

STATUS_S = 1.0
"""A node that takes longer is shown as silent; the others would soon elect without it."""


def of_testbed(run_dir: RunDir) -> list[Condition]:
    """The testbed knows the faults themselves: killed and paused processes, cut and slow links."""
    try:
        broken, survey = partitions.look(run_dir), observe.survey(run_dir)
    except HarnessError:
        return [Condition("the testbed does not answer")]
    faults = broken.sentences()
    for member in survey.members:
        if member.state is not State.RUNNING:
            faults.append(f"{member.name} {member.state}")
        elif member.status is None:
            faults.append(f"{member.name} does not answer")
    faults += [f"{name}: {trouble.code}" for name, trouble in survey.troubles if trouble.code != NO_LEADER]
    return [_leading(survey.leader.name if survey.leader else None), *map(Condition, faults)]


def of_nodes(addresses: Sequence[str], access: Access) -> list[Condition]:
    """Of any other cluster only the effects are known, by what its nodes say."""

    def status(address: str) -> dict[str, Any]:
        try:
            return access.get(address, "/status", STATUS_S)
        except (OSError, http.client.HTTPException):
            return {}

    with ThreadPoolExecutor(len(addresses)) as pool:
        told = dict(zip(addresses, pool.map(status, addresses), strict=True))
    faults = [f"{address} does not answer" for address, body in told.items() if not body]
    if any(body.get("code") in ("UNAUTHORIZED", "FORBIDDEN") for body in told.values()):
        return [Condition("the token may not read /status", is_fault=False), *map(Condition, faults)]
    faults += [f"{address}: {each['code']}" for address, body in told.items() for each in body.get("troubles", ())]
    leaders = [(body["term"], address) for address, body in told.items() if body.get("role") == "leader"]
    return [_leading(max(leaders)[1] if leaders else None), *map(Condition, faults)]


def _leading(name: str | None) -> Condition:
    return Condition("no leader") if name is None else Condition(f"{name} leads", is_fault=False)
