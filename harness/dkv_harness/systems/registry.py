"""Finds an adapter by its name: one of ours, an entry point, or ``package.module:Class``."""

import inspect
import os
import pkgutil
import sys
from importlib.metadata import entry_points

from dkv.notation import counted
from dkv_harness.errors import AdapterBug, Refused, UsageError, how_to_install
from dkv_harness.interfaces import Ability
from dkv_harness.systems.adapter import Adapter

DKV = "dkv"
"""The name of dkv as a system under test.

dkv has no adapter, because the testbed controls more of it than an adapter allows: its clocks, disks and membership.
"""
GROUP = "dkv_harness.systems"
BUILT_IN = {
    "etcd": "dkv_harness.systems.etcd:Etcd",
    "zookeeper": "dkv_harness.systems.zookeeper:ZooKeeper",
    "nats": "dkv_harness.systems.nats:Nats",
    "redis": "dkv_harness.systems.redis:Redis",
    "pysyncobj": "dkv_harness.systems.pysyncobj:PySyncObj",
    "postgresql": "dkv_harness.systems.postgresql:Postgresql",
    "maelstrom": "dkv_harness.systems.maelstrom:Maelstrom",
}
EXTRAS = {"asyncpg": "postgresql"}
"""The optional libraries that built-in adapters need, each with the extra of dkv that installs it."""
OPERATIONS = ("read", "write", "cas", "delete", "transaction", "watch", "lock", "lease")


def name_of(system: str | type[Adapter]) -> str:
    """Return a system's name in plans and reports."""
    return system if isinstance(system, str) else f"{system.__module__}:{system.__qualname__}"


def find(system: str | type[Adapter]) -> type[Adapter]:
    """Return the adapter class that ``system`` names or is. Raises UsageError unless it is a complete adapter."""
    found = _imported(system) if isinstance(system, str) else system
    name = name_of(system)
    if not (isinstance(found, type) and issubclass(found, Adapter)):
        raise UsageError(f"{name} is not a subclass of dkv_harness.systems.Adapter")
    if inspect.isabstract(found):
        raise UsageError(f"{name} lacks the methods {', '.join(sorted(found.__abstractmethods__))}")
    if not set(Adapter.operations) <= set(found.operations) <= set(OPERATIONS):
        raise UsageError(f"{name}.operations must have read and write, and may have {', '.join(OPERATIONS[2:])}")
    if beyond := found.abilities - Adapter.abilities - {Ability.DAMAGE}:
        raise UsageError(f"{name}.abilities has {', '.join(sorted(beyond))}, which only dkv supports")
    return found


def check_count(name: str, adapter: type[Adapter], count: int) -> None:
    """Raise UsageError if ``count`` is more nodes than the system can have."""
    if adapter.nodes_max is not None and count > adapter.nodes_max:
        raise UsageError(f"{name} runs on at most {counted(adapter.nodes_max, 'node')}, and {count} were asked for")


def _imported(name: str) -> object:
    target = name if ":" in name else BUILT_IN.get(name) or _installed(name)
    if ":" in name and os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # It comes last, so that no file here hides an installed module.
    try:
        return pkgutil.resolve_name(target)
    except (ImportError, AttributeError, ValueError, SyntaxError) as error:
        if name in BUILT_IN and isinstance(error, ModuleNotFoundError) and error.name in EXTRAS:
            raise Refused(f"{name} needs the library {error.name}: {how_to_install(EXTRAS[error.name])}") from error
        raise UsageError(
            f"the system {name} cannot be loaded ({error}): write package.module:Class, of a module that is "
            "installed or lies in the current directory"
        ) from error
    except Exception as error:
        raise AdapterBug(f"the module of {name} raised {error!r} while it was imported") from error


def _installed(name: str) -> str:
    targets = {point.name: point.value for point in entry_points(group=GROUP)}
    if name not in targets:
        names = ", ".join(dict.fromkeys([DKV, *BUILT_IN, *sorted(targets)]))
        raise UsageError(f"no system is called {name!r}: there are {names}, or your own as package.module:Class")
    return targets[name]
