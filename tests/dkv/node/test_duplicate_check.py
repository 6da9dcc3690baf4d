"""Where and when a node looks for another process with its identity."""

import asyncio

import msgspec
import pytest

from dkv.directory import MemberInfo
from dkv.errors import Unreachable
from dkv.node import duplicates
from dkv.node.duplicates import DuplicateCheck, Original
from dkv.runtime.clock import MonotonicClock

pytestmark = pytest.mark.asyncio

ME = MemberInfo("n3.1", "n3", "here:1", "here:2")
PEERS = [MemberInfo(f"p{number}.1", f"p{number}", f"p{number}:1", f"p{number}:2") for number in range(5)]


class Network:
    """``answers`` has "original", "itself" or "silent" for a Raft address. Only the last peer runs."""

    def __init__(self, answers, listed=ME.raft, last_move=None, moves=0):
        self.answers = answers
        self.listed = listed
        self.last_move = last_move
        self.probes = []
        self.check = DuplicateCheck(ME, "c1", [ME, *PEERS], moves, self.prove, self.call, MonotonicClock())

    async def prove(self, caller, address, cluster, identity):
        self.probes.append(address)
        match self.answers.get(address):
            case None:
                raise ConnectionRefusedError
            case "silent":
                await asyncio.Event().wait()
            case "itself":
                self.check.called_by(caller.identity)

    async def call(self, rest, method, path, body, deadline):
        if rest != PEERS[-1].rest:
            raise Unreachable("It is down.")
        member = msgspec.structs.asdict(ME) | {"id": "n3", "raft": self.listed, "leader": False, "reachable": True}
        return {"node": "p4", "cluster": "c1", "members": [member | {"last_move": self.last_move}]}

    async def find_later(self, searches):
        accepted = iter([False] * searches + [True])
        return await self.check.find_later(lambda: next(accepted))


@pytest.fixture(autouse=True)
def _timeouts(monkeypatch):
    monkeypatch.setattr(duplicates, "RETRY_S", 0)
    monkeypatch.setattr(duplicates, "PROBE_S", 3600)


@pytest.mark.parametrize(("answer", "found"), [("itself", None), ("original", Original(ME.raft))])
async def test_a_node_starts_even_if_probing_its_own_address_for_a_duplicate_gets_no_answer(answer, found):
    network = Network({ME.raft: "silent"})
    async with asyncio.timeout(30):
        assert await network.check.find_at_start() is None
    network.answers[ME.raft] = answer
    assert await network.find_later(0) == found


async def test_an_ordinary_restart_probes_only_the_nodes_own_address_once():
    network = Network({})
    assert await network.check.find_at_start() is None
    assert await network.find_later(4) is None
    assert network.probes == [ME.raft]


@pytest.mark.parametrize(("answer", "found"), [("original", Original("there:2")), ("itself", None), (None, None)])
async def test_a_node_looks_for_a_duplicate_of_itself_at_the_address_that_a_peer_lists_for_it(answer, found):
    network = Network({"there:2": answer}, listed="there:2")
    assert await network.check.find_at_start() is None
    assert await network.find_later(2) == found
    assert "there:2" in network.probes


@pytest.mark.parametrize(
    ("answers", "moves", "found"),
    [
        pytest.param({"p4:2": "original"}, 0, Original("there:2", has_answered=False), id="left behind"),
        pytest.param({"p4:2": "original", "there:2": "original"}, 0, Original("there:2"), id="the original runs"),
        pytest.param({}, 0, None, id="the peer fails the handshake"),
        pytest.param({"p4:2": "original"}, 2, None, id="it has moved back"),
        pytest.param({"p4:2": "original"}, None, None, id="its count is unknown"),
    ],
)
async def test_a_node_detects_that_it_is_an_outdated_copy_if_a_peer_reports_that_the_original_moved(
    answers, moves, found
):
    last_move = {"rest": "there:1", "raft": "there:2", "count": 1}
    assert await Network(answers, "there:2", last_move, moves).find_later(2) == found
