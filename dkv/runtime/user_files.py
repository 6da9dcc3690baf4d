"""Helpers for user-supplied files: expands a leading ``~``, and detects UTF-16. Used by nodes and clients."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def expand_home(text: str) -> Path:
    """Return the path with a leading ``~`` or ``~user`` replaced by that home directory.

    A shell leaves ``~`` unexpanded in quotes and in ``--flag=~/x``, and never sees paths in a configuration file or a
    systemd unit. Earlier versions took ``~`` as a folder's name, so if the file exists only under such a folder, that
    path is returned. Invariant: the result does not begin with ``~``, so a message never prints a path that a shell
    would expand differently.
    """
    path = Path(os.path.expanduser(text))
    if not os.path.lexists(path) and os.path.lexists(text):
        path = Path(text)
    return path.absolute() if str(path).startswith("~") else path


def pem_encoding_hint(*paths: str | os.PathLike[str]) -> str:
    """Return advice, for an error message, about the first of these PEM files that is in UTF-16 or UTF-32, or "".

    OpenSSL cannot parse such a file, and reports only that it found nothing in it.
    """
    import json  # Imported late, so that commands start faster.

    for path in filter(os.path.isfile, paths):
        with suppress(OSError), open(path, "rb") as file:
            if not (encoding := json.detect_encoding(file.read(4))).startswith("utf-8"):
                return f"{os.fspath(path)} is in {encoding[:6].upper()}: save it as UTF-8"
    return ""
