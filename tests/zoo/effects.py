"""Mutants that record where they act, so that several can share a run and a violation still leads to one of them.

Their source calls ``ACTS(key, …)``, which is always true, at the point where they depart from the sound code. A key
that ends with ``*`` is a prefix. A mutant that does not know the key says ``ACTS('*')``.
"""

import json
import math
import time
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any

from tests.zoo.mutant import Mutant, edit

CARRIED = "carried.txt"
EFFECTS = "effects.jsonl"
"""Two files in the folder of a score: the mutants that its nodes and clients carry, and what those did."""
REPEAT_S = 1.0
"""An effect is recorded again after this time, which is less than the pause between two runs.

The file is emptied after each run, but the clients of all runs live in one process, and use the same keys.
"""

Effects = dict[str, set[str]]
"""The keys on which each mutant has acted."""


class Recorder:
    """Appends the keys on which mutants act to ``path``, which all nodes share with the testbed."""

    def __init__(self, path: Path | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self.path = path
        self._clock = clock
        self._recorded_s: dict[tuple[str, str], float] = {}
        self._ids: set[Hashable] = set()

    def acts(self, mutant: str, *keys: str, if_repeated: Hashable = None) -> bool:
        """With an idempotency id as ``if_repeated``, the mutant makes a difference only when that id comes again."""
        if self.path is None:
            return True
        if if_repeated is not None and if_repeated not in self._ids:
            self._ids.add(if_repeated)
            return True
        now_s = self._clock()
        for key in keys:
            if now_s >= self._recorded_s.get((mutant, key), -math.inf) + REPEAT_S:
                self._recorded_s[mutant, key] = now_s
                with self.path.open("a") as file:
                    file.write(json.dumps([time.time(), mutant, key]) + "\n")
        return True


recorder = Recorder()


def recording(name: str, sentence: str, owner: Any, function: str, *changes: tuple[str, str]) -> Mutant:
    """A mutant that edits one function, and may use ``ACTS`` in it."""
    call = f"__import__('sys').modules[{__name__!r}].recorder.acts({name!r}, "
    spelt_out = [(old, new.replace("ACTS(", call)) for old, new in changes]
    return Mutant(name, sentence, (edit(owner, function, *spelt_out),))


def before(statement: str, *lines: str, depth: int = 1) -> tuple[str, str]:
    """The change that puts ``lines`` before a statement, which is ``depth`` levels deep in its function."""
    return statement, ("\n" + "    " * depth).join([*lines, statement])


def read(path: Path) -> Effects:
    effects: Effects = {}
    for line in path.read_text().splitlines():
        _, mutant, key = json.loads(line)
        effects.setdefault(mutant, set()).add(key)
    return effects
