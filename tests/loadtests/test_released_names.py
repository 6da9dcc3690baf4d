"""Locustfiles that import the users by their released names get the very same modules."""

import subprocess
import sys

import pytest

SCRIPT = """
import importlib.util, sys
from dkv_harness.bench.load.zipf import Zipf
assert "locust" not in sys.modules
from dkv_harness.bench.load.dkv_users import KvUser
from dkv_harness.bench.load import pacer
import dkv_harness.bench.load.run
from loadtests.kv import user, zipf
from dkv_harness import load
from dkv_harness.load import pacer as flat_pacer
from dkv_harness.load.user import KvUser as FlatUser
assert (KvUser, Zipf) == (user.KvUser, zipf.Zipf)
assert (flat_pacer, FlatUser) == (pacer, KvUser)
assert (pacer, user, dkv_harness.bench.load.run) == (load.pacer, load.user, load.run)
from loadtests import kv_mixed, kv_read, kv_watch, kv_wide, kv_write
for copy in (kv_mixed.MixedUser, kv_read.ReadHeavyUser, kv_watch.WatchUser, kv_wide.WideUser, kv_write.WriteHeavyUser):
    mix = lambda user: (user.__module__, user.weight, [task.locust_tag_set for task in user.tasks])
    assert mix(copy) == mix(getattr(load.dkv_users, copy.__name__)), copy
from dkv_harness.load.measurements import quick_stop, raised, streams
from dkv_harness.load.roles import exits
assert (raised, streams, exits) == (load.patches.raised, load.patches.streams, load.patches.exits)
assert pacer.__spec__.name == "dkv_harness.load.pacing.pacer"
assert importlib.util.find_spec("dkv_harness.bench.load.nothing") is None
assert importlib.util.find_spec("rundir") is None
for old, new in dkv_harness.released_names.MOVED.items():
    assert importlib.import_module(f"dkv_harness.{old}").__name__ == f"dkv_harness.{new}", old
from dkv_harness.rundir import find
import dkv_harness.owners.model.reads, dkv_harness.curve.factors, dkv_harness.load.measurements.ledger
from dkv_harness.measures import recording
from dkv_harness.measures.measurements import Cell
assert dkv_harness.curve.factors is dkv_harness.measure.factors
assert load.measurements.ledger is load.counters.ledger
assert (recording, Cell) == (dkv_harness.results.recording, dkv_harness.results.measurements.Cell)
"""


@pytest.mark.slow
def test_the_released_names_are_the_same_modules() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
