"""An alias for ``dkv_harness.load`` under its released name ``dkv_harness.bench.load``, which locustfiles import."""

__path__: list[str] = []
"""Makes this module a package, so that Python asks ``dkv_harness.released_names`` for its submodules."""
