"""Looks at a cluster that nobody runs, for the tests of the live view."""

from collections.abc import Mapping
from dataclasses import replace

import msgspec
from dkv_harness.cluster.access.links import Broken
from dkv_harness.interfaces import Link
from dkv_harness.live import server
from dkv_harness.live.dashboard import Dashboard
from dkv_harness.live.polls import Poll
from dkv_harness.report import theme
from dkv_harness.survey.shards import Leader
from dkv_harness.survey.status import Digest, NodeStatus, Peer
from dkv_harness.survey.survey import Member, State, Survey

NAMES = ("n1", "n2", "n3")


def status(name: str, leader: str | None, term: int = 7, contact_s: float = 0.1, **fields: object) -> NodeStatus:
    """What ``name`` says of itself; it leads if it is ``leader``."""
    role = "leader" if leader == name else "follower"
    peers = {f"{peer}.0a": Peer(peer, "up", 0.001) for peer in NAMES if peer != name}
    found = NodeStatus(
        pid=int(name[1:]),
        role=role,
        term=term,
        leader=Leader(leader) if leader else None,
        leader_contact_s=contact_s,
        last_index=100,
        commit_index=100,
        applied_index=100,
        voters=NAMES,
        peers=peers,
    )
    return msgspec.structs.replace(found, **fields)


def poll(
    at_s: float,
    leader: str | None = "n1",
    term: int = 7,
    *,
    ended: Mapping[str, State] | None = None,
    statuses: Mapping[str, NodeStatus] | None = None,
    digests: Mapping[str, Digest] | None = None,
    cuts: frozenset[Link] = frozenset(),
    ends: Mapping[str, float] | None = None,
    names: tuple[str, ...] = NAMES,
) -> Poll:
    """Every node follows ``leader``, but for those that have ``ended`` and those whose ``statuses`` say otherwise."""
    ended = ended or {}
    told = {name: status(name, leader, term) for name in names if name not in ended} | dict(statuses or {})
    members = tuple(
        Member(
            name,
            f"127.0.0.1:3000{name[1:]}",
            ended.get(name, State.RUNNING),
            pid=None if name in ended else int(name[1:]),
            status=told.get(name),
            digest=(digests or {}).get(name),
            gossip={"alive": ("n1",)},
        )
        for name in names
    )
    found = Poll(at_s, Survey(members, cuts), supervisor=1, can_cut=True)
    return replace(found, broken=Broken(cuts), ends=ends or {})


def page_of(dashboard: Dashboard) -> str:
    """The live page with this dashboard, for a file. It has no server."""
    assets = {name: theme.asset("dkv_harness.live", name) for name in server.ASSETS} | {server.LOGO: ""}
    return server.render(server.First(dashboard, [], "", ""), "", assets)
