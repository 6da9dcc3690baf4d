"""Starts real processes of adapted systems, and waits for them."""

import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import Refused
from dkv_harness.experiment.target import build

from tests.harness.command import PORT_OFFSET

PATIENCE_S = 90.0
STORE = shlex.join([sys.executable, str(Path(__file__).with_name("maelstrom_store.py"))])


def is_gone(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@asynccontextmanager
async def one_node(name: str, path: Path) -> AsyncIterator[Any]:
    try:
        system = build(ClusterSpec(system=name, nodes=1, port_offset=int(PORT_OFFSET)), path / "a cluster").system
    except Refused as refusal:
        pytest.skip(str(refusal))
    await system.start()
    try:
        yield system
    finally:
        await system.stop()
    assert system.crashes() == [], system.crashes()
