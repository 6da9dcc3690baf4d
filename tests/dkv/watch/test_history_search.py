"""Who still knows what this node has forgotten: asked once for all who want to know, and only of those who answer."""

import asyncio
from typing import Any

import pytest

from dkv.directory import Directory
from dkv.errors import Unreachable
from dkv.faults.clock import FaultyClock
from dkv.runtime.clock import MonotonicClock
from dkv.watch.history_search import KNOWN_S, HistorySearch
from tests.dkv.membership_stage import member

FOREVER = float("inf")


@pytest.mark.asyncio
async def test_the_history_search_finds_the_node_with_the_longest_history() -> None:
    directory = Directory(member(1))
    directory.follow([member(number) for number in (1, 2, 3, 4, 5)], complete=True)
    answers: dict[str, Any] = {
        member(2).rest: {"history": {"oldest": 50}},
        member(3).rest: {"history": {"oldest": 20}},
        member(4).rest: {"version": "0.1.0"},
    }
    asked: list[str] = []

    async def call(rest: str, method: str, path: str, body: Any, deadline: float) -> Any:
        asked.append(rest)
        await asyncio.sleep(0)
        if rest not in answers:
            raise Unreachable("nobody is there")
        return answers[rest]

    clock = FaultyClock(MonotonicClock())
    search = HistorySearch(directory, call, clock)
    found = await asyncio.gather(*(search.find(index, FOREVER) for index in (60, 20, 19)))
    assert [None if hint is None else hint.id for hint in found] == ["n3", "n3", None]
    assert sorted(asked) == sorted(member(number).rest for number in (2, 3, 4, 5)), "once for all, and not itself"
    answers[member(3).rest] = {"history": {"oldest": 30}}
    assert await search.find(20, FOREVER) is not None
    clock.drift(KNOWN_S, 1.0)
    assert await search.find(20, FOREVER) is None
