"""Whom a node asks to be let in, what it takes for an answer, and who it is afterwards."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

import dkv
from dkv.cluster import identity as identities
from dkv.cluster.discovery import tags_of
from dkv.cluster.identity import Identity
from dkv.directory import MemberInfo
from dkv.errors import (
    BadRequest,
    LeaderHint,
    MembershipRefused,
    NotLeader,
    NotReady,
    StartupError,
    UnknownOutcome,
    Unreachable,
)
from dkv.gossip.agent.views import MemberView
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.particulars import Address as GossipAddress
from dkv.node import join as residence_module
from dkv.node.join import Joiner, awaited
from dkv.protocol.addresses import Address
from dkv.runtime.clock import MonotonicClock

ME = MemberInfo("n2.0000000b", "n2", "127.0.0.1:30002", "127.0.0.1:50002")
FOUNDER = MemberInfo("n1.0000000a", "n1", "127.0.0.1:30001", "127.0.0.1:50001")
ANSWER = {
    "cluster": "c1",
    "founder": FOUNDER.identity,
    "leader": FOUNDER.identity,
}
A, B = "127.0.0.1:1", "127.0.0.1:2"
TARGETS = (Address("127.0.0.1", 40001),)


class Seen:
    """Gossip: members of cluster ``c1`` at these REST addresses."""

    def __init__(self, *rest: str) -> None:
        self.rest = rest

    def members(self) -> list[MemberView]:
        infos = [MemberInfo(f"m{at}.0000000a", f"m{at}", rest, "127.0.0.1:9") for at, rest in enumerate(self.rest)]
        place = GossipAddress("127.0.0.1", 40009)
        return [MemberView(info.name, place, tags_of(info, dkv.__version__, "c1"), Status.ALIVE, 0.0) for info in infos]

    def force_leave(self, name: str) -> None:
        raise AssertionError("nobody asked for it")

    call = force_leave


class Members:
    """What each address answers, in order; the last answer stays."""

    def __init__(self, **answers: list[Any]) -> None:
        self.answers = {f"127.0.0.1:{port[1:]}": answer for port, answer in answers.items()}
        self.asked: list[str] = []

    async def call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        assert (method, path, body.identity) == ("POST", "/join", ME.identity)
        self.asked.append(rest)
        answers = self.answers[rest]
        answer = answers.pop(0) if len(answers) > 1 else answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


async def join(members: Members, *seen: str) -> Identity:
    return await Joiner(ME, TARGETS, Seen(*seen), members.call, MonotonicClock()).join()


@pytest.mark.asyncio
async def test_a_joining_node_keeps_its_own_id_and_stores_the_ids_of_the_cluster_and_the_founder() -> None:
    identity = await join(Members(p1=[ANSWER]), A)
    assert identity == Identity(cluster="c1", name="n2", identity=ME.identity, founder=FOUNDER.identity)


@pytest.mark.asyncio
async def test_a_joiner_retries_all_members_and_follows_leader_hints_until_admitted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(residence_module, "RETRY_S", 0.0)
    hint = NotLeader("there", leader=LeaderHint("n1", FOUNDER.rest))
    members = Members(p1=[Unreachable("down")], p2=[UnknownOutcome("cut"), hint], p30001=[ANSWER])
    assert (await join(members, A, B)).cluster == "c1"
    assert members.asked == [A, B, A, B, FOUNDER.rest]


@pytest.mark.asyncio
async def test_a_joining_node_logs_that_it_is_waiting_until_gossip_finds_a_member(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(residence_module, "RETRY_S", 0.0)
    monkeypatch.setattr(residence_module, "COMPLAIN_S", 0.0)
    seen = Seen()
    joining = asyncio.ensure_future(Joiner(ME, TARGETS, seen, Members(p1=[ANSWER]).call, MonotonicClock()).join())
    while not caplog.records:  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert "no member answers at 127.0.0.1:40001. --join wants the gossip address" in caplog.text
    seen.rest = (A,)
    assert (await joining).cluster == "c1"


@pytest.mark.parametrize("error", [BadRequest("no such name"), MembershipRefused("n2 is alive")])
@pytest.mark.asyncio
async def test_a_refused_join_request_causes_a_startup_error(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    monkeypatch.setattr(residence_module, "RETRY_S", 0.0)
    with pytest.raises(StartupError, match=f"refused this node's join request: {error}"):
        await join(Members(p1=[error]), A)


@pytest.mark.asyncio
async def test_a_joining_node_keeps_asking_a_member_that_refused_it_even_if_gossip_loses_that_member(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As it does at a node whose name is taken."""
    monkeypatch.setattr(residence_module, "RETRY_S", 0.0)
    seen, members = Seen(A), Members(p1=[MembershipRefused("n2 is alive")])

    async def call(*arguments: Any) -> Any:
        seen.rest = ()
        return await members.call(*arguments)

    with pytest.raises(StartupError, match="n2 is alive"):
        await asyncio.wait_for(Joiner(ME, TARGETS, seen, call, MonotonicClock()).join(), 20)


@pytest.mark.asyncio
async def test_a_joining_node_asks_no_further_member_in_the_same_attempt_after_a_refusal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(residence_module, "RETRY_S", 0.0)
    refusals = [MembershipRefused("n2 is alive")] * (residence_module.REFUSED_MAX - 1)
    members = Members(p1=[*refusals, ANSWER], p2=[MembershipRefused("n2 is alive")])
    assert (await join(members, A, B)).cluster == "c1"
    assert members.asked == [A] * residence_module.REFUSED_MAX


def test_node_identities_are_random_and_survive_encoding_and_decoding() -> None:
    identity = identities.founding("n1", identities.draw("n1"), 1)
    assert identity.identity != identities.draw("n1")
    assert identities.decode(identities.encode(identity), "n1", "DIR") == identity


def test_cluster_ids_can_be_ordered_by_founding_time() -> None:
    last_year, today = (identities.founding("n1", "n1.0", wall_ms).cluster for wall_ms in (1_766_000_000_000, 2**41))
    released = "ffffffffffffffff"
    for older, younger in ((last_year, today), (released, last_year)):
        assert identities.is_older(older, younger)
        assert not identities.is_older(younger, older)
    assert not identities.is_older(released, "0000000000000000")
    assert not identities.is_older(today, today)


def test_an_identity_file_without_the_alone_field_is_decoded_with_alone_set_to_false() -> None:
    stored = b'{"cluster":"c","name":"n1","identity":"n1.0","founder":"n1.0","format":1}'
    assert not identities.decode(stored, "n1", "DIR").alone
    assert identities.founding("n1", "n1.0", 1).alone


@pytest.mark.parametrize(
    ("stored", "says"),
    [
        (b"{", "cannot be read"),
        (b'{"cluster":"c","name":"n2","identity":"n2.0","founder":"n2.0"}', "belongs to node n2, not to n1"),
        (b'{"cluster":"c","name":"n1","identity":"n1.0","founder":"n1.0","format":2}', "newer dkv"),
    ],
)
def test_an_invalid_or_foreign_identity_file_causes_a_startup_error(stored: bytes, says: str) -> None:
    with pytest.raises(StartupError, match=says):
        identities.decode(stored, "n1", "DIR")


def not_ready(**checks: str) -> NotReady:
    error = NotReady("This node is not ready.")
    error.details["checks"] = checks
    return error


class Founder:
    """The only other member. ``readiness`` is the error of its ``/readyz``, if any."""

    def __init__(self, readiness: Exception | None, *, lists_me: bool, cluster: str = "c1") -> None:
        self._readiness = readiness
        self._members = [FOUNDER, ME] if lists_me else [FOUNDER]
        self._cluster = cluster
        self.paths: list[str] = []
        self.joiner = Joiner(ME, (), Seen(), self._call, MonotonicClock())

    async def _call(self, rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        self.paths.append(path)
        if path == "/readyz" and self._readiness:
            raise self._readiness
        members = [
            msgspec.to_builtins(each) | {"id": each.name, "leader": each is FOUNDER, "reachable": True}
            for each in self._members
        ]
        return ANSWER if path == "/join" else {"node": FOUNDER.name, "cluster": self._cluster, "members": members}


def components_with(*members: Any) -> Any:
    return SimpleNamespace(cluster="c1", directory=SimpleNamespace(members=lambda: members))


@pytest.mark.parametrize(
    ("founder", "is_listed"),
    [
        (Founder(None, lists_me=True), True),
        (Founder(None, lists_me=False), False),
        (Founder(not_ready(read="ok", disk="nearly full"), lists_me=False), False),
        (Founder(not_ready(read="no majority has confirmed who leads"), lists_me=False), None),
        (Founder(not_ready(started="it recovers"), lists_me=False), None),
        (Founder(None, lists_me=False, cluster="c2"), None),
    ],
)
@pytest.mark.asyncio
async def test_a_restarted_node_trusts_the_member_list_only_after_a_readiness_check(
    founder: Founder, is_listed: bool | None
) -> None:
    assert await founder.joiner._is_listed(components_with(ME, FOUNDER)) is is_listed
    assert founder.paths[0] == "/readyz"


@pytest.mark.parametrize(
    ("founder", "known_address", "asks"),
    [
        (Founder(None, lists_me=True), A, True),
        (Founder(None, lists_me=True), ME.raft, False),
        (Founder(None, lists_me=False), A, False),
        (Founder(not_ready(read="not tried"), lists_me=True), A, False),
    ],
)
@pytest.mark.asyncio
async def test_a_node_reports_its_changed_address_only_if_it_is_in_the_member_list(
    founder: Founder, known_address: str, asks: bool
) -> None:
    before = msgspec.structs.replace(ME, raft=known_address)
    await founder.joiner._report_new_address(components_with(before, FOUNDER))
    assert ("/join" in founder.paths) is asks


EMPTY, MEMBER = ("", Status.ALIVE), ("c1", Status.ALIVE)


@pytest.mark.parametrize(
    ("seen", "missing"),
    [
        pytest.param({}, ["n1", "n2", "n3"], id="while gossip is silent"),
        pytest.param({"n1": EMPTY, "n2": EMPTY, "n4": EMPTY}, ["n3"], id="a majority is not enough"),
        pytest.param({"n1": EMPTY, "n2": EMPTY, "n3": ("", Status.FAILED)}, ["n3"], id="one has gone again"),
        pytest.param({"n1": EMPTY, "n2": EMPTY, "n3": EMPTY}, [], id="all are empty"),
        pytest.param({"n1": EMPTY, "n3": MEMBER}, None, id="one has data"),
        pytest.param({"n1": EMPTY, "n2": EMPTY, "n3": EMPTY, "n4": MEMBER}, None, id="a later member has data"),
        pytest.param({"n1": EMPTY, "n2": EMPTY, "n3": EMPTY, "n4": ("c1", Status.FAILED)}, ["n4"], id="and is down"),
    ],
)
def test_a_cluster_is_founded_only_when_gossip_shows_all_initial_members_and_none_has_data(
    seen: dict[str, tuple[str, Status]], missing: list[str] | None
) -> None:
    place = GossipAddress("127.0.0.1", 40009)
    views = [
        MemberView(name, place, tags_of(MemberInfo(f"{name}.0000000a", name, A, B), "0", cluster), status, 0.0)
        for name, (cluster, status) in seen.items()
    ]
    assert awaited(views, ["n1", "n2", "n3"]) == missing
