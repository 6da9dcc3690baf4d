"""Which REST addresses may get the root token without TLS."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dkv.cluster.discovery import Sighting
from dkv.directory import Directory, MemberInfo
from dkv.gossip.wire.internal_queries import Status
from dkv.node.peer_verification import Claim, PeerVerifier, claims_at
from dkv.runtime.clock import MonotonicClock

N1 = MemberInfo("n1.00000001", "n1", "one:1", "one:2")
N2 = MemberInfo("n2.00000002", "n2", "two:1", "two:2")
MOVED = replace(N2, rest="two:9")
CLOCK = MonotonicClock()


@pytest.mark.parametrize(
    ("rest", "seen", "claims"),
    [
        pytest.param(N2.rest, [], [Claim(N2, "c1")], id="listed"),
        pytest.param("other:1", [], [], id="unknown"),
        pytest.param(N2.rest, [Sighting(MOVED, "c1", Status.ALIVE, 0)], [], id="the address that it has left"),
        pytest.param(MOVED.rest, [Sighting(MOVED, "c2", Status.ALIVE, 0)], [Claim(MOVED, "c2")], id="from gossip"),
        pytest.param(MOVED.rest, [Sighting(MOVED, "c1", Status.FAILED, 0)], [], id="failed in gossip"),
        pytest.param(MOVED.rest, [Sighting(MOVED, "", Status.ALIVE, 0)], [], id="in no cluster"),
    ],
)
def test_a_peers_old_rest_address_is_no_longer_attributed_to_it_after_an_address_change(rest, seen, claims):
    assert claims_at(rest, [Claim(N2, "c1")], seen) == claims


class Handshakes:
    def __init__(self):
        self.callers = []
        self.error = None
        self.is_silent = False

    async def prove(self, caller, raft, cluster, identity):
        assert (raft, cluster, identity) == (N2.raft, "c1", N2.identity)
        self.callers.append(caller.identity)
        if self.is_silent:
            await asyncio.Event().wait()
        if self.error is not None:
            raise self.error


def verifier_of(handshakes):
    verifier = PeerVerifier("n1", handshakes.prove, CLOCK)
    verifier.recall([N1, N2], "c1")
    return verifier


@pytest.mark.asyncio
async def test_an_unconnected_peer_is_verified_by_a_new_handshake_before_every_call():
    handshakes = Handshakes()
    verifier = verifier_of(handshakes)
    assert await verifier.verify(N2.rest, CLOCK.now() + 60) == ""
    handshakes.error = ConnectionRefusedError("refused")
    assert "two:2 failed: refused" in await verifier.verify(N2.rest, CLOCK.now() + 60)
    assert len({N1.identity, *handshakes.callers}) == 3, "a handshake would replace another connection"


@pytest.mark.asyncio
async def test_peer_verification_fails_with_no_answer_if_the_handshake_times_out():
    handshakes = Handshakes()
    handshakes.is_silent = True
    assert "no answer" in await verifier_of(handshakes).verify(N2.rest, CLOCK.now() + 0.02)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_up", [True, False])
async def test_verification_skips_the_handshake_only_while_a_link_to_the_peer_is_up(is_up):
    handshakes = Handshakes()
    verifier = verifier_of(handshakes)
    peers = SimpleNamespace(is_up=lambda _: is_up)
    verifier.components = SimpleNamespace(cluster="c1", directory=Directory(N1, [N2]), peers=peers)
    assert await verifier.verify(N2.rest, CLOCK.now() + 60) == ""
    assert len(handshakes.callers) == (0 if is_up else 1)
    assert await verifier.verify("other:1", CLOCK.now() + 60) == "no known node has that address"
