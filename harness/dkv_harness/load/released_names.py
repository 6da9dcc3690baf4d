"""Lets locustfiles import this package's modules by their released names, such as ``dkv_harness.load.user``.

An old name resolves to the same module object, because a copy would register each flag with Locust a second time.
Modules are imported lazily, because importing Locust patches the standard library for gevent.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

PACKAGE = "dkv_harness.load"
RELEASED_PACKAGES = (PACKAGE, "dkv_harness.bench.load")
"""The packages that have had all these modules side by side."""
MOVED = {
    f"{PACKAGE}.measurements.raised": f"{PACKAGE}.patches.raised",
    f"{PACKAGE}.measurements.streams": f"{PACKAGE}.patches.streams",
    f"{PACKAGE}.roles.exits": f"{PACKAGE}.patches.exits",
    **{f"{each}.quick_stop": f"{PACKAGE}.patches.runners" for each in (*RELEASED_PACKAGES, f"{PACKAGE}.measurements")},
}
"""The modules that were released in another folder, or whose job another module now does."""


def install() -> None:
    """Have Python ask for the released names, once it has found no module of that name."""
    sys.meta_path.append(_ReleasedNames())


def _moved_to(name: str) -> str | None:
    """Return the name of the module that has taken the place of ``name``, if there is one."""
    if name in MOVED:
        return MOVED[name]
    package, _, module = name.rpartition(".")
    if package not in RELEASED_PACKAGES or not module.isidentifier():
        return None
    if module == "zipf":
        return "dkv_harness.workloads.zipf"
    here = Path(__file__).parent
    path = next(here.rglob(f"{module}.py"), None)
    return ".".join((PACKAGE, *path.relative_to(here).with_suffix("").parts)) if path else None


class _ReleasedNames(MetaPathFinder, Loader):
    """Resolves each released name to the module that has taken its place."""

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        moved_to = _moved_to(name)
        return ModuleSpec(name, self, loader_state=moved_to) if moved_to else None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, f"{module.__name__} was not found by this finder"
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)
