"""What was released stays: names, arguments, options, routes and errors. Anything may be added."""

import subprocess
import sys
from importlib.resources import files
from pathlib import Path

import pytest

from tests.released_names import present

PATHS_OF_0_9 = {
    "ephemeral": "AsyncEphemeral Ephemeral",
    "history": "Event EventType History",
    "locks": "AsyncLock Election Holder Lock LockState Revocation",
    "protocol": "Answer Overloaded",
    "retry": "Retry",
    "scans": "AsyncScan Item Scan",
    "session": "Row",
    "sync": "Client",
    "tokens": "TokenInfo",
    "txn": "Delete Get Incr Set Txn TxnResult",
    "watch_sync": "Watch",
    "watching": "WatchEvent",
}


def missing(released, found):
    for line in released.splitlines():
        subject, _, words = line.partition(":")
        if subject not in found:
            yield subject
        else:
            yield from (f"{subject}: {word}" for word in words.split() if word not in found[subject])


def test_every_released_public_name_still_exists():
    released = Path(__file__).with_name("released_names.txt").read_text()
    assert "dkv lock: " in released
    assert list(missing(released, present())) == []


def test_the_released_names_check_detects_removals_and_allows_additions():
    found = {"dkv get": ["--level", "--new"], "dkv new": []}
    assert list(missing("dkv get: --level --meta\nGET /:", found)) == ["dkv get: --meta", "GET /"]


@pytest.mark.parametrize("package", ["dkv", "dkv_harness"])
def test_each_package_ships_a_py_typed_marker(package):
    assert (files(package) / "py.typed").is_file()


@pytest.mark.slow
def test_the_import_paths_of_version_0_9_still_work():
    lines = ["import dkv.client", "dkv.client.locks.now()"]
    for module, names in PATHS_OF_0_9.items():
        for name in names.split():
            lines.append(f"assert dkv.client.{module}.{name} is dkv.client.{name}")
            lines.append(f"from dkv.client.{module} import {name}")
    lines += ["from dkv.client.aio import AsyncClient", "dkv.client.watch_aio.AsyncWatch"]
    done = subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
