"""Whom a founder believes that it is a member already, and for how long it waits to hear it."""

from collections.abc import Mapping
from typing import Any

import pytest

from dkv.cluster.precedence import Ours
from dkv.errors import Unreachable
from dkv.net.handshake import HandshakeRefused, Refusal
from dkv.node import founding
from dkv.node.founding import OlderCluster, OlderClusterFinder
from dkv.runtime.clock import MonotonicClock
from tests.dkv.membership_stage import N1, N2, N3, N4, FakeGossip, member

ME = member(1, "0000000b")
OLDER = OlderCluster("c1", ("127.0.0.1:40000", "127.0.0.1:40000"))
CALLER = {N2.identity: "c1"}


class Others:
    """``n1 n2 n3`` of cluster ``c1``, of which ``n2`` leads. ``n1`` is our former self."""

    def __init__(self) -> None:
        self.gossip = FakeGossip()
        self.leader: str | None = "n2"
        self.members = [N1, N2, N3]
        self.down: set[str] = set()
        self.asked: list[str] = []
        self.impostors: set[str] = set()
        self.callers: list[Mapping[str, str]] = []
        self.finder = OlderClusterFinder(self.gossip, self.call, self.prove, MonotonicClock())

    def appear(self) -> None:
        for info in (N2, N3):
            self.gossip.see(info)

    async def call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        assert (method, path, body) == ("GET", "/nodes", None)
        teller = next(info for info in self.members if info.rest == rest)
        self.asked.append(teller.name)
        if teller.name in self.down:
            raise Unreachable("down")
        shown = [
            {
                "id": info.name,
                "identity": info.identity,
                "rest": info.rest,
                "raft": info.raft,
                "leader": info.name == self.leader,
                "reachable": info != N1,
                "voter": True,
            }
            for info in self.members
        ]
        return {"node": teller.name, "cluster": "c1", "members": shown, "term": 1}

    async def prove(self, raft: str, cluster: str, identity: str) -> None:
        assert (raft, cluster) == (next(info.raft for info in self.members if info.identity == identity), "c1")
        if identity in self.impostors:
            raise HandshakeRefused(Refusal.WRONG_SECRET)

    async def hear(self) -> Mapping[str, str]:
        """Who dialled since the last time; gossip knows them a moment later."""
        if not self.callers:
            self.appear()
            return {}
        return self.callers.pop(0)

    async def before_founding(self) -> OlderCluster | None:
        return await self.finder.before_founding(Ours(ME), self.hear)


@pytest.fixture
def others(monkeypatch: pytest.MonkeyPatch) -> Others:
    for pause in ("POLL_INTERVAL_S", "WATCH_S", "SETTLED_S"):
        monkeypatch.setattr(founding, pause, 0.0)
    return Others()


@pytest.mark.asyncio
async def test_a_node_founds_a_cluster_without_waiting_if_no_other_node_connects_to_it(
    others: Others, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(founding.asyncio, "sleep", None)  # to wait would fail

    async def nobody() -> Mapping[str, str]:
        return {}

    assert await others.finder.before_founding(Ours(ME), nobody) is None
    assert others.asked == []


@pytest.mark.asyncio
async def test_a_founding_node_joins_an_existing_cluster_that_contacts_it_as_a_member(others: Others) -> None:
    others.callers = [CALLER]
    others.leader = "n3"
    assert await others.before_founding() == OLDER
    assert others.asked == ["n2", "n3"]


@pytest.mark.asyncio
async def test_a_founding_node_waits_for_an_election_while_its_old_cluster_still_names_it_as_leader(
    others: Others, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Our former self led: until they have elected another, they send us to ourselves."""
    monkeypatch.setattr(founding, "INTRODUCTION_S", 0.0)
    others.callers, others.leader = [CALLER, {}, {}], "n1"
    others.down = {"n1"}
    others.appear()
    hear = others.hear

    async def until_elected() -> Mapping[str, str]:
        others.leader = "n3" if not others.callers else "n1"
        return await hear()

    assert await others.finder.before_founding(Ours(ME), until_elected) == OLDER


@pytest.mark.asyncio
async def test_a_founder_waits_until_the_existing_cluster_has_a_leader(
    others: Others, caplog: pytest.LogCaptureFixture
) -> None:
    others.callers, others.leader = [CALLER], None
    hear = others.hear

    async def until_told() -> Mapping[str, str]:
        if "It joins again when that cluster has a leader" in caplog.text:
            others.leader = "n2"
        return await hear()

    assert await others.finder.before_founding(Ours(ME), until_told) == OLDER


@pytest.mark.parametrize(
    ("trouble", "told"),
    [
        pytest.param({"members": [N2, N3]}, "", id="strangers who know another node of this address"),
        pytest.param({"down": {"n2", "n3"}}, "cluster c1 is unreachable", id="who does not answer"),
        pytest.param({"impostors": {N2.identity, N3.identity}}, "secrets differ", id="who has not our secret"),
    ],
)
@pytest.mark.asyncio
async def test_a_node_founds_a_new_cluster_if_no_existing_cluster_confirms_it_as_a_member(
    others: Others,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    trouble: dict[str, Any],
    told: str,
) -> None:
    caplog.set_level("INFO")
    monkeypatch.setattr(founding, "INTRODUCTION_S", 0.05)
    others.callers = [CALLER]
    for name, value in trouble.items():
        setattr(others, name, value)
    assert await others.before_founding() is None
    assert told in caplog.text


@pytest.mark.asyncio
async def test_a_single_node_cluster_joins_an_older_cluster_once_the_older_one_has_a_leader(others: Others) -> None:
    looks = 0

    def ours() -> Ours:
        nonlocal looks
        looks += 1
        if looks == 5:
            others.appear()
        others.leader = "n3" if looks > 10 else None
        return Ours(ME, "c2")

    assert await others.finder.watch(ours) == OLDER
    assert looks > 10


@pytest.mark.asyncio
async def test_a_new_cluster_with_several_members_stops_looking_for_an_older_cluster(others: Others) -> None:
    others.appear()
    assert await others.finder.watch(lambda: Ours(ME, "c2", alone=False)) is None
    assert others.asked == []


@pytest.mark.asyncio
async def test_gossip_tags_alone_do_not_make_a_founder_join_another_cluster(
    others: Others, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tags may say anything: what counts is what the nodes themselves answer, which belong to ``c1``."""
    for info in (N2, N3):
        others.gossip.see(info, cluster="c0")
    others.callers = [{N4.identity: "c0"}]
    monkeypatch.setattr(others, "appear", lambda: None)
    monkeypatch.setattr(founding, "INTRODUCTION_S", 0.05)
    assert await others.before_founding() is None
