"""What a damaged node that cannot mend itself advises, by what the other members answer."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from dkv.cluster.readmission import Former, Step
from dkv.directory import MemberInfo
from dkv.errors import NotReady, Timeout, Unreachable
from dkv.node.mending import Mending
from dkv.runtime.clock import MonotonicClock

DAMAGED, DOWN, CUT_OFF = NotReady("It is damaged."), Unreachable("Refused."), Timeout("Silence.")


def listing(teller: str, names: str, cluster: str = "c") -> dict[str, Any]:
    members = [
        {"id": name, "identity": f"{name}.1", "rest": name, "raft": name, "leader": False, "reachable": name == teller}
        for name in names.split()
    ]
    return {"node": teller, "cluster": cluster, "members": members}


async def advice(answers: dict[str, Any]) -> str:
    """That of n1, whose fellow members give these answers."""

    async def call(rest: str, *request: Any) -> Any:
        if isinstance(answers[rest], Exception):
            raise answers[rest]
        return answers[rest]

    hints = [MemberInfo(f"{name}.1", name, name, name) for name in ("n1", *answers)]
    mending = Mending("a bad block", Former("n1", "n1.1", "c"), hints, call, MonotonicClock())
    before = mending.waiting_for
    task = asyncio.create_task(mending.wait_permit(SimpleNamespace(members=list)))
    while mending.waiting_for == before and not task.done():  # noqa: ASYNC110 - no timer is involved
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    return mending.waiting_for


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("answers", "says", "to_start"),
    [
        ({}, "its directory may hold the only copy", None),
        ({"n2": DOWN, "n3": CUT_OFF}, "no other member answers", "n2, n3"),
        ({"n2": DAMAGED, "n3": DAMAGED}, "are running. Running, but damaged or not ready: n2, n3;", None),
        ({"n2": DAMAGED, "n3": DOWN}, "damaged or not ready: n2;", "n3"),
        ({"n2": listing("n2", "n1 n2")}, "no leader does", None),
        ({"n2": listing("n2", "n1 n2 n3"), "n3": DAMAGED}, "damaged or not ready: n3;", None),
        ({"n2": listing("n2", "n1 n2 n4"), "n3": DOWN}, "no leader does", "n4"),
        ({"n2": listing("n2", "n1 n2", cluster="another")}, "no other member answers", "n2"),
    ],
)
async def test_repair_advice_asks_to_start_only_the_members_that_do_not_answer(
    answers: dict[str, Any], says: str, to_start: str | None
) -> None:
    told = await advice(answers)
    assert says in told
    assert "dkv restore DIR" in told
    assert (
        f"from {to_start}: start the nodes that are down" in told
        if to_start
        else "start the nodes that are down" not in told
    )
    assert ("dkv recover" in told) == bool(answers)


@pytest.mark.asyncio
async def test_a_damaged_node_stops_only_after_the_leader_confirms_the_member_list() -> None:
    nodes = listing("n2", "n2 n3")
    nodes["members"][0]["leader"] = True
    refusals = [NotReady("No majority has confirmed who leads.")]

    async def call(rest: str, method: str, path: str, *more: Any) -> Any:
        if path == "/readyz" and refusals:
            raise refusals.pop()
        return nodes | {"groups": []}

    hints = [MemberInfo("n2.1", "n2", "n2", "n2")]
    mending = Mending("a bad block", Former("n1", "n1.1", "c"), hints, call, MonotonicClock())
    assert await mending.wait_permit(SimpleNamespace(members=list)) is Step.STOP
    assert "deletes nothing meanwhile" in mending.waiting_for
