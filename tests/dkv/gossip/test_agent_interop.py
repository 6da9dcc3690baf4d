"""Agents of ours and HashiCorp's `serf` in one cluster, over real sockets, by default with the local profile."""

import asyncio
import signal
from pathlib import Path

import pytest

from dkv.gossip.wire.encryption import Keyring, key_as_text
from dkv.gossip.wire.internal_queries import Status
from dkv.gossip.wire.particulars import Address
from tests.dkv.gossip.agents import LONG_SUSPICION, Ours, Serf, World, members_in, needs_serf, serf, world
from tests.waiting import until

pytestmark = needs_serf

KEY, NEW_KEY = Keyring(bytes(range(32))), Keyring(bytes(range(16)))
ALIVE, LEFT, FAILED = Status.ALIVE, Status.LEFT, Status.FAILED
ALL_ALIVE = dict.fromkeys(("n1", "n2", "s1", "s2"), "alive")


async def cluster(made: World, keyring: Keyring | None) -> tuple[Ours, Ours, Serf, Serf]:
    """Two of each, found by different ways: who is joined by whom."""
    one = await made.ours("n1", keyring=keyring)
    first = await made.serf("s1", keyring=keyring, join=one.agent.address)
    second = await made.serf("s2", keyring=keyring, join=first.address)
    two = await made.ours("n2", keyring=keyring, join=(first.address,))
    assert first.running, first.output
    assert second.running, second.output
    for ours in (one, two):
        await until(lambda ours=ours: ours.sees(n1=ALIVE, n2=ALIVE, s1=ALIVE, s2=ALIVE))
    for theirs in (first, second):
        await until(theirs.view, ALL_ALIVE)
    return one, two, first, second


@pytest.mark.asyncio
@pytest.mark.parametrize("keyring", [None, KEY], ids=["plain", "encrypted"])
async def test_dkv_and_serf_agents_exchange_membership_events_and_queries(
    tmp_path: Path, keyring: Keyring | None
) -> None:
    async with world(tmp_path) as made:
        one, two, first, second = await cluster(made, keyring)
        assert (await second.members())["n2"] == ("alive", {"role": "dkv", "id": "n2.0123abcd"})
        assert two.tags("s2") == {"kind": "serf"}

        ours, theirs = await asyncio.gather(made.watch(two.rpc), made.watch(second.rpc))
        await first.command("event", "from-serf", "payload 1")
        await serf("event", "from-ours", "payload 2", rpc=one.rpc)
        for watch in (ours, theirs):
            for name, payload in (("from-serf", "payload 1"), ("from-ours", "payload 2")):
                shown = ", ".join(f"{byte:#04x}" for byte in payload.encode())
                await until(lambda w=watch, n=name, p=shown: f'Name: "{n}"' in w.output and p in w.output)

        for rpc in (first.rpc, one.rpc):
            await insist("query", "load", "?", rpc=rpc, on=[f"Ack from '{name}'" for name in ALL_ALIVE])
            await insist("reachability", rpc=rpc, on=["Successfully contacted all live nodes"])
        assert not any(each.agent.figures().refused for each in (one, two))


@pytest.mark.asyncio
async def test_the_serf_command_line_works_against_a_dkv_agent(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one, _, first, _ = await cluster(made, None)
        told = members_in(await serf("members", "-format=json", rpc=one.rpc))
        assert {name: status for name, (status, _) in told.items()} == ALL_ALIVE
        assert "n1" not in await serf("members", "-tag", "kind=serf", rpc=one.rpc)
        info = await serf("info", rpc=one.rpc)
        assert "name = n1" in info
        assert "members = 4" in info
        assert "encrypted = false" in info
        watch = await made.watch(one.rpc)
        assert "EventMemberJoin: s1" in watch.output

        await serf("tags", "-set", "rack=7", rpc=one.rpc)
        await until(lambda: tags_of(first, "n1"), {"role": "dkv", "id": "n1.0123abcd", "rack": "7"})
        assert "cannot be changed" in await serf("tags", "-set", "id=8", rpc=one.rpc)
        own = {"role": "dkv", "id": "n1.0123abcd", "cluster": "c"}
        one.agent.set_tags(own)
        await until(lambda: tags_of(first, "n1"), own | {"rack": "7"})
        assert "no such" in await serf("join", "no..name", rpc=one.rpc)
        assert "Successfully joined" in await serf("join", f"127.0.0.1:{first.address.port}", rpc=one.rpc)


@pytest.mark.asyncio
async def test_a_killed_dkv_or_serf_agent_is_marked_failed_and_can_be_forced_to_leave(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        await asyncio.gather(lose_an_agent(made), lose_one_of_ours(made))


async def lose_an_agent(made: World) -> None:
    one, two, first, second = await cluster(made, None)
    await second.kill()
    for ours in (one, two):
        await until(lambda ours=ours: ours.view()["s2"] is FAILED)
    await until(first.view, ALL_ALIVE | {"s2": "failed"})
    await first.command("force-leave", "s2")
    for ours in (one, two):
        await until(lambda ours=ours: ours.sees(n1=ALIVE, n2=ALIVE, s1=ALIVE, s2=LEFT))


async def lose_one_of_ours(made: World) -> None:
    one, two, first, second = await cluster(made, KEY)
    await two.agent.stop()
    await until(lambda: one.view()["n2"] is FAILED)
    for theirs in (first, second):
        await until(theirs.view, ALL_ALIVE | {"n2": "failed"})
    await serf("force-leave", "n2", rpc=one.rpc)
    for theirs in (first, second):
        await until(theirs.view, ALL_ALIVE | {"n2": "left"})
    assert one.sees(n1=ALIVE, n2=LEFT, s1=ALIVE, s2=ALIVE)


@pytest.mark.asyncio
async def test_a_member_that_leaves_gracefully_is_seen_as_left_and_never_as_failed(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one, two, first, second = await cluster(made, None)
        watch = await made.watch(first.rpc)
        await two.agent.leave(30.0)
        assert "Graceful leave complete" in await second.command("leave")
        await until(lambda: one.sees(n1=ALIVE, n2=LEFT, s1=ALIVE, s2=LEFT))
        await until(first.view, {"n1": "alive", "s1": "alive", "n2": "left", "s2": "left"})
        await two.agent.stop()
        assert "Graceful leave complete" in await serf("leave", rpc=one.rpc)
        await until(lambda: one.departed)
        await until(first.view, {"n1": "left", "s1": "alive", "n2": "left", "s2": "left"})
        assert not two.departed
        await until(lambda: "EventMemberLeave: n1" in watch.output)
        # Of s2 there may be one: an agent that leaves tells it so seldom that not everybody hears in time.
        assert "EventMemberFailed: n" not in watch.output
        assert FAILED not in one.statuses["n2"]


@pytest.mark.asyncio
@pytest.mark.parametrize("paused", ["n2", "s1"])
async def test_a_paused_member_refutes_the_suspicion_of_failure_after_it_resumes(tmp_path: Path, paused: str) -> None:
    async with world(tmp_path) as made:
        one = await made.ours("n1", profile=LONG_SUSPICION)
        child = await made.child("n2", one.agent.address)
        theirs = await made.serf("s1", "-profile=wan", join=one.agent.address)  # Its suspicions also last 30 s.
        everybody = dict.fromkeys(("n1", "n2", "s1"), "alive")
        await until(theirs.view, everybody)
        await until(lambda: one.sees(n1=ALIVE, n2=ALIVE, s1=ALIVE))
        process = {"n2": child, "s1": theirs}[paused]
        process.signal(signal.SIGSTOP)
        await until(lambda: one.agent.figures().suspected)
        process.signal(signal.SIGCONT)
        await until(lambda: not one.agent.figures().suspected)
        assert one.statuses[paused] == [ALIVE]
        assert await theirs.view() == everybody


@pytest.mark.asyncio
async def test_key_rotation_works_across_dkv_and_serf_agents(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one, two, first, second = await cluster(made, KEY)
        old, new = (key_as_text(ring.primary) for ring in (KEY, NEW_KEY))
        await insist("keys", "-install", new, rpc=first.rpc, on=["Successfully installed key"])
        await insist("keys", "-use", new, rpc=one.rpc, on=["Successfully changed primary key"])
        await insist("keys", "-remove", old, rpc=first.rpc, on=["Successfully removed key"])
        listed = await insist("keys", "-list", rpc=two.rpc, on=[f"{new}  [4/4]"])
        assert old not in listed
        keyring = tmp_path / "n2" / "keyring.json"
        await until(lambda: keyring.exists() and old not in keyring.read_text())
        await two.agent.stop()
        two = await made.ours("n2", keyring=KEY, address=two.agent.address)
        await until(lambda: two.sees(n1=ALIVE, n2=ALIVE, s1=ALIVE, s2=ALIVE))
        await until(second.view, ALL_ALIVE)


@pytest.mark.asyncio
async def test_a_name_conflict_is_won_by_the_member_that_the_others_already_know(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        one, two, first, second = await cluster(made, None)
        twin = await made.ours("s1", join=(one.agent.address,))
        agent = await made.serf("n2", join=one.agent.address)
        await until(lambda: twin.name_lost)
        await agent.wait()  # the agent that called itself n2 ends
        assert not two.name_lost
        assert first.running
        for theirs in (first, second):
            await until(theirs.view, ALL_ALIVE)
        assert {member.name: member.address for member in one.agent.members()} == {
            "n1": one.agent.address,
            "n2": two.agent.address,
            "s1": first.address,
            "s2": second.address,
        }


async def insist(*words: str, rpc: Address, on: list[str]) -> str:
    """Runs a `serf` command until it prints all of that: a query of so small a cluster now and then misses a member."""
    for _ in range(10):
        told = await serf(*words, rpc=rpc)
        if all(part in told for part in on):
            return told
    raise AssertionError(f"{words} printed at last: {told}")


async def tags_of(agent: Serf, name: str) -> dict[str, str]:
    return (await agent.members())[name][1]
