"""A fingerprint tells whether the programs under test are still those of an earlier run.

A version number cannot tell that, since it stays the same while a bug is being mended.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import dkv
from dkv_harness.chaos.origin import relative_names
from dkv_harness.cluster.startup import words_of
from dkv_harness.systems.adapter import Adapter


def fingerprint(adapter: Adapter | None, node_command: str | None) -> str:
    """Return a digest of the version, of the files that a node's command names, and of the adapter's or dkv's source.

    Files that a program loads by itself are not seen; an adapter's ``version`` can stand for those.
    """
    words = [*map(str, adapter.program)] if adapter else [*words_of(node_command)] if node_command else []
    names = [*filter(None, map(shutil.which, words[:1])), *words, *sorted(relative_names("", " ".join(words)))]
    if adapter is None:
        names += sorted(map(str, Path(dkv.__file__).parent.rglob("*.py")))
    else:
        names += [getattr(sys.modules.get(base.__module__), "__file__", None) or "" for base in type(adapter).__mro__]
    digest = hashlib.sha256(f"{dkv.BUILD} {adapter.version() if adapter else ''}".encode())
    for name in filter(os.path.isfile, dict.fromkeys(names)):
        with suppress(PermissionError), Path(name).open("rb") as file:  # A program may be executable but unreadable.
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()
