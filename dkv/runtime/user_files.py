"""Helpers for user-supplied files: expands a leading ``~``, and detects UTF-16. Used by nodes and clients."""

import os
from contextlib import suppress
from pathlib import Path


def expand_home(text: str) -> Path:
    """Return the path with a leading ``~`` or ``~user`` replaced by that home directory.

    dkv has to do this itself, because a shell leaves ``~`` unexpanded in quotes and in ``--flag=~/x``, and never sees
    the paths in a configuration file or a systemd unit.

    Earlier versions treated ``~`` as the literal name of a folder. So if the file exists only under a folder named
    ``~``, that path is returned, made absolute. Invariant: the result never begins with ``~``, so a path that is copied
    from a message into a shell names the same file.
    """
    path = Path(os.path.expanduser(text))
    if not os.path.lexists(path) and os.path.lexists(text):
        path = Path(text)
    return path.absolute() if str(path).startswith("~") else path


def pem_encoding_hint(*paths: str | os.PathLike[str]) -> str:
    """Return a hint for an error message if one of these PEM files is in UTF-16 or UTF-32, and otherwise "".

    The hint names the first such file. OpenSSL cannot parse these encodings, and reports only that it found nothing in
    the file.
    """
    import json  # Imported late, so that commands start faster.

    for path in filter(os.path.isfile, paths):
        with suppress(OSError), open(path, "rb") as file:
            if not (encoding := json.detect_encoding(file.read(4))).startswith("utf-8"):
                return f"{os.fspath(path)} is in {encoding[:6].upper()}: save it as UTF-8"
    return ""
