"""An alias for ``dkv_harness.load`` under its released name ``dkv_harness.bench.load``, which locustfiles import."""

from importlib import import_module

__path__: list[str] = []
"""Makes this module a package, so that Python asks ``load.released_names`` for its submodules."""

import_module("dkv_harness.load")  # By name, because the benchmarks themselves use nothing of the load test.
