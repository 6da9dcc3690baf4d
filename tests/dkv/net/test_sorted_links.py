"""Rules for some messages only, on real loopback sockets."""

import random

import pytest

from dkv.faults.links import LinkFaults
from dkv.net.options import Options

N1, N2 = "n1.00000001", "n2.00000002"
PATIENT = Options(silent_pings_max=10_000)
"""No link is given up for silence, however slow the machine."""
OWN = {"late": {"cut": True}, "twice": {"duplicate": 1.0}, "never": {"loss": 1.0}}


@pytest.mark.asyncio
@pytest.mark.parametrize("direction", ["send", "receive"])
async def test_rules_by_message_type_hold_duplicate_or_drop_only_the_matching_messages(net, direction) -> None:
    faults = LinkFaults(random.Random(1), names=tuple(OWN), name_of=bytes.decode)
    one, other = await net.node(N1, options=PATIENT, faults=faults), await net.node(N2, options=PATIENT)
    net.introduce(one, other)
    await net.all_up(one, other)
    await net.until(lambda: N1 in other.peers._listener.inbound and N2 in one.peers._listener.inbound)
    sender, receiver = (one, other) if direction == "send" else (other, one)
    faults.set({"n2": {direction: {"messages": OWN}}})
    sender.peers.send(receiver.me, [(1, body) for body in (b"late", b"twice", b"never", b"end")])
    await net.until(lambda: b"end" in receiver.bodies_from(sender.me))
    faults.heal()
    await net.until(lambda: len(receiver.frames) == 4)
    assert receiver.bodies_from(sender.me) == [b"twice", b"twice", b"end", b"late"]
    effects = faults.effects()["n2"]
    assert (effects[f"{direction} never lost"], effects[f"{direction} late held"]) == (1, 1)
    assert sender.events == [("up", receiver.me)]
