"""Generates the random requests of the ``store`` workload: transactions, batches, scans and prefix deletions.

Each key of the test plan stands for four keys of the store (``NAMES``). The planned operation is the random seed for a
request's keys and commands, so a replay sends the same ones.

The expected values in a transaction's comparisons are not seeded. They are the latest versions that any client has
seen, so that both branches of a transaction are taken often.
"""

import random
from collections.abc import Mapping
from typing import Any

from dkv_harness.faults.plan.plan import PlannedOperation
from dkv_harness.interfaces import Version

NAMES = ("a/1", "a/2", "b/1", "b/2")
PREFIXES = ("", "a/", "b/")


def draw(operation: PlannedOperation, seen: Mapping[str, Version]) -> tuple[str, Any, dict[str, int]]:
    """Generate a random request, and return (its name, its value for the history, a map from keys to revisions).

    For the keys in that map, a transaction compares the revision instead of the value. Both comparisons are equivalent,
    because no value is written to a key twice.
    """
    rng = random.Random(repr(operation))
    root = f"{operation.key}/"
    keys = [root + name for name in NAMES]
    if operation.f == "read":
        return "scan", {"prefix": root}, {}
    if operation.f == "scan":
        prefix = root + rng.choice(PREFIXES)
        after = rng.choice(["", *(key for key in keys[:-1] if key.startswith(prefix))])
        return "scan", {"prefix": prefix, "after": after, "limit": rng.randint(1, 3)}, {}
    if operation.f == "delete-prefix":
        return "delete-prefix", root + rng.choice(PREFIXES), {}
    if operation.f == "batch":  # Unless a command fails, a batch takes effect as a transaction without comparisons.
        return "txn", _batch(rng, keys, str(operation.value)), {}
    if operation.f == "write":
        return "txn", {"then": [["w", key, operation.value] for key in rng.sample(keys, rng.randint(1, 3))]}, {}
    compare = []
    revisions = {}
    for key in rng.sample(keys, rng.choice((1, 1, 2))):
        version = seen.get(key) if rng.random() < 0.8 else None
        if version is None or version.value is None:
            compare.append([key, rng.choice(("=", "!=")), None])
            continue
        relation = rng.choice(("=", "=", "=", "=", "!=", "<", ">"))
        compare.append([key, relation, version.value])
        if relation in ("=", "!=") and rng.random() < 0.5:
            revisions[key] = version.token
    rng.seed(f"the branches of {operation!r}")  # Seed again, so that the branches do not depend on ``seen``.
    asked = {"compare": compare, "then": _branch(rng, keys, f"{operation.value}t")}
    if rng.random() < 0.8:
        asked["else"] = _branch(rng, keys, f"{operation.value}e")
    return "txn", asked, revisions


def _batch(rng: random.Random, keys: list[str], value: str) -> list[list[Any]]:
    """Generate a random batch that also reads the keys which it changes.

    If a retry wrongly executes the reads again, they return the batch's own writes, which reveals the bug.
    """
    changed = rng.sample(keys, rng.randint(1, 2))
    commands = [["d", key] if rng.random() < 0.3 else ["w", key, value] for key in changed]
    commands += [["r", key] for key in (*changed, rng.choice(keys))]
    rng.shuffle(commands)
    return commands


def _branch(rng: random.Random, keys: list[str], value: str) -> list[list[Any]]:
    """Draw the commands of one branch of a transaction.

    No key is changed twice, which dkv and etcd refuse. A read may come before or after a change of its key.
    """
    changed = rng.sample(keys, rng.randint(0, 3))
    commands = [["d", key] if rng.random() < 0.3 else ["w", key, value] for key in changed]
    commands += [["r", key] for key in rng.sample(keys, rng.randint(0 if changed else 1, 2))]
    rng.shuffle(commands)
    return commands
