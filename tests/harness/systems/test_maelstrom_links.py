"""What a shaped link does to the messages of a Maelstrom program, and what it counts as an effect."""

import asyncio
import random
from pathlib import Path

import pytest
from dkv_harness.interfaces import Shape
from dkv_harness.systems import Node
from dkv_harness.systems.maelstrom_links import CarriedLinks, Carrier

from tests.harness.virtual_time import run

COUNT = 200


def carried(home: Path, shape: Shape, gap_s: float) -> tuple[list[int], int]:
    """The numbers of the messages as they arrive, and the count of effects."""
    nodes = [Node(number, "127.0.0.1", 1, number, data_dir=str(home / f"n{number}/data")) for number in (1, 2)]
    for node in nodes:
        Path(node.data_dir).mkdir(parents=True)
    links, carrier, arrived = CarriedLinks(lambda: nodes), Carrier(home / "n1", random.Random(1)), list[bytes]()

    async def body() -> None:
        links.shape({("n1", "n2"): shape})
        for number in range(COUNT):
            carrier.carry(nodes[1].peer_address, b"%d" % number, arrived.append)
            await asyncio.sleep(gap_s)
        await asyncio.sleep(1)
        links.shape({})
        carrier.carry(nodes[1].peer_address, b"healed", arrived.append)

    run(body())
    assert (arrived.pop(), links.effects(("n2", "n1"))) == (b"healed", 0)
    return list(map(int, arrived)), links.effects(("n1", "n2"))


@pytest.mark.parametrize(
    ("shape", "gap_s", "effects"),
    [
        (Shape(delay_s=0.01, jitter_s=0.1), 0.001, COUNT),
        (Shape(duplicate=1.0), 0.001, 0),
        (Shape(reorder=0.5, jitter_s=0.05), 0.1, 0),
    ],
)
def test_a_link_without_loss_or_reordering_delivers_each_message_once_and_in_order(
    shape: Shape, gap_s: float, effects: int, tmp_path: Path
) -> None:
    assert carried(tmp_path, shape, gap_s) == (list(range(COUNT)), effects)


def test_a_lossy_link_counts_exactly_the_messages_that_it_drops(tmp_path: Path) -> None:
    arrived, effects = carried(tmp_path, Shape(loss=0.3), 0.001)
    assert 0 < effects == COUNT - len(arrived) < COUNT
    assert arrived == sorted(arrived)


def test_a_reordering_link_counts_the_messages_that_arrive_out_of_order(tmp_path: Path) -> None:
    arrived, effects = carried(tmp_path, Shape(reorder=0.3, jitter_s=0.05), 0.001)
    assert sorted(arrived) == list(range(COUNT))
    assert 0 < effects == sum(number < max(arrived[: place + 1]) for place, number in enumerate(arrived))
