"""Requests that wait at an edge for the lock ``jobs``."""

import asyncio
from typing import Any

from tests.waiting import until


def path(id: str, **more: object) -> str:
    return "/v1/locks/jobs?" + "&".join(f"{name}={value}" for name, value in {"id": id, **more}.items())


async def begin(edge: Any, count: int, target: str, **headers: str) -> asyncio.Task[Any]:
    """A request that waits: begun, and ``count`` are waiting now."""
    task = asyncio.create_task(edge.ask("PUT", target, **headers))
    await until(lambda: len(edge.store.locks()) >= count)
    return task
