"""The node's voice in gossip: what it says, and what it does when somebody else has its name."""

import asyncio
import random
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest

from dkv.cluster import gossip_agent as agent_module
from dkv.cluster.gossip_agent import GossipAgent
from dkv.config import Config
from dkv.directory import MemberInfo
from dkv.errors import StartupError
from dkv.gossip.agent.names import NotFound
from dkv.gossip.memberlist.profiles import WAN
from dkv.gossip.wire.particulars import Address as GossipAddress
from dkv.protocol.addresses import Address
from dkv.runtime.clock import MonotonicClock

ME = MemberInfo("n1.0000000a", "n1", "127.0.0.1:30001", "127.0.0.1:50001")


class Agents:
    """Stands for the agent's class, and remembers all that was made and done."""

    def __init__(self) -> None:
        self.made: list[Any] = []
        self.done: list[str] = []
        self.refusals: list[Exception] = []

    def __call__(self, name: str, options: Any, **more: Any) -> Any:
        self.made.append((name, options, more))
        return self

    async def start(self, sockets: Any) -> None:
        self.done.append(f"start {sockets}")
        if self.refusals:
            raise self.refusals.pop()

    def set_tags(self, tags: Any) -> None:
        self.done.append(f"say {tags['cluster']}")

    async def leave(self, timeout_s: float) -> None:
        self.done.append("leave")

    async def stop(self) -> None:
        self.done.append("stop")


class Node:
    """The gossip_agent, and what it asks of the node."""

    def __init__(self, agents: Agents, cluster: str = "", **settings: Any) -> None:
        self.tasks: list[asyncio.Future[None]] = []
        self.changes = 0
        self.agents = agents
        self.gossip_agent = GossipAgent(
            Config(id="n1", data_dir=Path("/d"), **settings),
            ME,
            cluster,
            GossipAddress("127.0.0.1", 7),
            clock=MonotonicClock(),
            rng=random.Random(0),
            spawn=self.spawn,
            on_change=self.change,
            on_departed=lambda: None,
        )

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(asyncio.ensure_future(work))

    def change(self) -> None:
        self.changes += 1

    async def lose_name(self) -> None:
        self.agents.made[-1][2]["on_name_lost"]()
        await asyncio.gather(*self.tasks)


@pytest.fixture
def agents(monkeypatch: pytest.MonkeyPatch) -> Agents:
    agents = Agents()
    monkeypatch.setattr(agent_module, "Agent", agents)
    monkeypatch.setattr(agent_module, "bind", lambda address: address.port)
    monkeypatch.setattr(agent_module, "SILENCE_S", 0.0)
    return agents


def test_the_gossip_agent_receives_the_configured_options_and_tags(agents: Agents) -> None:
    node = Node(
        agents,
        join=(Address("127.0.0.1", 1),),
        gossip_profile="wan",
        gossip_label="blue",
        gossip_rpc=Address("127.0.0.1", 2),
        gossip_rpc_token="sesame",
    )
    name, options, more = agents.made[-1]
    assert (name, options.address, node.gossip_agent.address) == ("n1", ("127.0.0.1", 7), "127.0.0.1:7")
    assert (options.join, options.label, options.rpc) == ((("127.0.0.1", 1),), b"blue", ("127.0.0.1", 2))
    assert (options.rpc_token, options.profile.probe_interval_s) == ("sesame", WAN.probe_interval_s)
    assert 0 < options.profile.dead_node_reclaim_s < WAN.gossip_to_the_dead_s
    assert more["tags"]["id"] == ME.identity
    assert "cluster" not in more["tags"]


@pytest.mark.asyncio
async def test_a_new_node_announces_the_cluster_id_in_gossip_after_joining(agents: Agents) -> None:
    node = Node(agents)
    node.gossip_agent.belong("c1")
    assert agents.done == ["say c1"]
    await node.lose_name()
    assert agents.made[-1][2]["tags"]["cluster"] == "c1"


@pytest.mark.asyncio
async def test_a_node_restarts_the_gossip_agent_after_losing_a_name_conflict(agents: Agents) -> None:
    node = Node(agents, "c1")
    agents.refusals = [StartupError("the port is taken")]
    await node.lose_name()
    assert agents.done == ["stop", "start 7", "start 7"]
    assert node.changes == 2, "nobody is known meanwhile"


@pytest.mark.parametrize("end", ["stop", "leave"])
@pytest.mark.asyncio
async def test_a_node_that_is_shutting_down_does_not_restart_its_agent_after_a_name_conflict(
    agents: Agents, end: str
) -> None:
    node = Node(agents, "c1")
    await getattr(node.gossip_agent, end)()
    await node.lose_name()
    assert agents.done == [end, "stop"]


@pytest.mark.asyncio
async def test_a_node_announces_a_new_address_only_when_its_host_name_resolves_to_another(
    agents: Agents, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = ["127.0.0.1", None, "127.0.0.2", "127.0.0.2", None, "127.0.0.3"]
    announced = []

    async def ips_of(name: str) -> list[str]:
        assert name == "n1.example"
        announced.append(node.gossip_agent.address)
        answer = answers.pop(0)
        if not answers:
            await node.gossip_agent.stop()  # The last answer comes too late.
        if answer is None:
            raise NotFound("the name servers do not answer")
        return [answer]

    monkeypatch.setattr(agent_module, "ips_of", ips_of)
    monkeypatch.setattr(agent_module, "LOOK_UP_AGAIN_S", 0.0)
    node = Node(agents, "c1", gossip=Address("0.0.0.0", 7), advertise_gossip=Address("n1.example", 7))
    await node.gossip_agent.start("first")
    await asyncio.gather(*node.tasks)
    assert announced == ["127.0.0.1:7"] * 3 + ["127.0.0.2:7"] * 3
    assert agents.done == ["start first", "stop", "start 7", "stop"]
    assert [options.advertise for _, options, _ in agents.made] == [None, ("127.0.0.2", 7)]
