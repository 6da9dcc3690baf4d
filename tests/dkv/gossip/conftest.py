"""Runs the agent's tests on the event loop of a node."""

import asyncio
from collections.abc import Callable
from typing import Any

import uvloop


def pytest_asyncio_loop_factories(config: Any, item: Any) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """asyncio's own loop leaks a socket that it has accepted just before its server closes."""
    return {"uvloop": uvloop.new_event_loop}
