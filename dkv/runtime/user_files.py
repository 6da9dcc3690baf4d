"""Paths and files as people write and save them: a leading ``~``, and UTF-16. Nodes and clients share these rules."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path


def expand_home(text: str) -> Path:
    """The path with ``~`` or ``~user`` at its start replaced by that home directory, as a shell would.

    A shell does not in quotes, in ``--flag=~/x``, in a file or in a unit's variables. Earlier versions took ``~`` as
    a folder's name, so a file that exists only there is still found. Invariant: the result does not begin with ``~``,
    so a message never prints a path that a shell would read as another one.
    """
    path = Path(os.path.expanduser(text))
    if not os.path.lexists(path) and os.path.lexists(text):
        path = Path(text)
    return path.absolute() if str(path).startswith("~") else path


def pem_encoding_hint(*paths: str | os.PathLike[str]) -> str:
    """A clause that names the first of these PEM files that is in UTF-16 or UTF-32; empty if none is.

    OpenSSL reads such files itself, and says only that it has found nothing in them.
    """
    for path in filter(os.path.isfile, paths):
        with suppress(OSError), open(path, "rb") as file:
            if not (encoding := json.detect_encoding(file.read(4))).startswith("utf-8"):
                return f"{os.fspath(path)} is in {encoding[:6].upper()}: save it as UTF-8"
    return ""
