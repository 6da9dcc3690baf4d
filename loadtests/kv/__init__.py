"""The modules of ``dkv_harness.load`` under their earlier names, for load tests of your own.

These are aliases of the same module objects. Copies would register each flag with Locust a second time.
"""

import sys

from dkv_harness.load import run
from dkv_harness.load.clients import replies, targets
from dkv_harness.load.counters import latency
from dkv_harness.load.users import user
from dkv_harness.workloads import zipf

__all__ = ["latency", "replies", "run", "targets", "user", "zipf"]

for _module in (latency, replies, run, targets, user, zipf):
    sys.modules[f"{__name__}.{_module.__name__.rpartition('.')[2]}"] = _module
