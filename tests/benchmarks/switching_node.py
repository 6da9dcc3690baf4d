"""``python -m tests.benchmarks.switching_node FOLDER serve …``: a real node that keeps no order half of the time.

Once FOLDER/begin exists, time is divided into slots by the monotonic clock, which all processes share. In one slot of
each pair new keys are thrown away before the order works on them, so pages go on but never show these keys. Nothing in
dkv is patched, and so the compiled form can be measured too.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import sys
import time
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import uvloop

from dkv.cli.main import program
from dkv.kv.rows import Rows

SLOT_S = 0.1
"""The speed of a shared machine changes from one second to the next, and hardly within a pair of these."""
EVERY_S = 0.002


class Mark(NamedTuple):
    """A node's counters as a slot begins."""

    at_s: float
    processor_s: float
    keys: float
    ordered: float


def keeps_order(slot: int) -> bool:
    """Which one of a pair is drawn, so that no period of the node favours either."""
    return slot % 2 == random.Random(slot // 2).randrange(2)


def marks(folder: Path, pid: int) -> dict[int, Mark]:
    """By slot, those that the node with this process id has written so far."""
    lines = [line.split() for line in (folder / str(pid)).read_text().split("\n")[:-1]]
    return {int(slot): Mark(*map(float, rest)) for slot, *rest in lines}


async def switch(folder: Path) -> None:
    while not (folder / "begin").exists():  # noqa: ASYNC110
        await asyncio.sleep(SLOT_S)
    gc.unfreeze()  # Frozen objects are not listed.
    rows = max((each for each in gc.get_objects() if type(each) is Rows), key=lambda each: each.count)
    gc.freeze()
    slot, is_on, waiting = 0, True, [[]]
    with (folder / str(os.getpid())).open("w", buffering=1) as out:
        while True:
            await asyncio.sleep(EVERY_S)
            if not is_on:
                rows.order.fresh.clear()
                rows.order.runs.clear()
            now_s = time.monotonic()
            if int(now_s / SLOT_S) != slot:
                slot = int(now_s / SLOT_S)
                print(slot, now_s, time.process_time(), rows.count, len(rows.order) + sum(map(len, waiting)), file=out)
                if keeps_order(slot) != is_on:
                    is_on = not is_on
                    # Keys of a slot with the order wait for the next such slot, which pays for them.
                    order = rows.order
                    (order.fresh, *order.runs), waiting = waiting, [order.fresh, *order.runs]


def main() -> None:
    loop = uvloop.new_event_loop()
    switching = loop.create_task(switch(Path(sys.argv[1])))
    with mock.patch("uvloop.new_event_loop", return_value=loop):
        try:
            program(args=sys.argv[2:], prog_name="dkv")
        finally:
            switching.cancel()


if __name__ == "__main__":
    main()
