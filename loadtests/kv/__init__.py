"""The modules of ``dkv_harness.load`` under their earlier names, for load tests of your own.

They are the same modules and not copies: Locust takes each flag once.
"""

import sys

from dkv_harness.load import latency, replies, run, targets, user
from dkv_harness.workloads import zipf

__all__ = ["latency", "replies", "run", "targets", "user", "zipf"]

for _module in (latency, replies, run, targets, user, zipf):
    sys.modules[f"{__name__}.{_module.__name__.rpartition('.')[2]}"] = _module
