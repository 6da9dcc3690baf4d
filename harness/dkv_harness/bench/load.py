"""An alias for ``dkv_harness.load`` under its released name ``dkv_harness.bench.load``, which locustfiles import.

The old names resolve to the same module objects, because copies would register each flag with Locust a second time.
Modules are imported lazily, because importing Locust patches the standard library for gevent.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

__path__: list[str] = []
"""Makes this module a package, so that Python asks the finder for its submodules."""


def _moved_to(name: str) -> str:
    module = name.removeprefix(f"{__name__}.")
    return f"dkv_harness.{'workloads' if module == 'zipf' else 'load'}.{module}"


class _ReleasedNames(MetaPathFinder, Loader):
    """Resolves each submodule of this package to the module that has taken its place."""

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name.startswith(f"{__name__}.") and find_spec(_moved_to(name)) else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_moved_to(module.__name__))


sys.meta_path.append(_ReleasedNames())
