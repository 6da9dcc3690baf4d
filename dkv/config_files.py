"""Reads the files that settings refer to, in the encodings that editors use. Every error is a ``StartupError``."""

import json
import locale
import os
import re
from pathlib import Path

from dkv.errors import StartupError
from dkv.gossip.wire.encryption import Keyring, KeyringError, key_from_text, keyring_from_json
from dkv.runtime.user_files import expand_home

SECRET_BYTES_MIN = 16
"""The minimum length of the cluster's secret. A shorter one is probably a password, which could be guessed."""

FILE_BYTES_MAX = 16 * 2**20
"""Settings and credentials take kilobytes. A larger file was named by mistake, and may be endless, like a device."""


def data_directory(where: str, text: str, config_file: Path | None = None) -> Path:
    """Return the data directory that ``text`` names, with ``~`` expanded. ``where`` names the setting in messages.

    Versions before 0.8 did not expand ``~``, and so stored their data in a folder literally named ``~`` under their
    working directory. After an upgrade, a node must not overlook those data and start with an empty store.

    So if such a folder is in the current working directory, it is still used. Other likely working directories are
    checked too: that of ``config_file``, the home directory, and ``/`` as under systemd. If the folder is in one of
    those, the node refuses to start, and the error names the folder.
    """
    _refuse_other_spelling(where, text)
    if not text.startswith("~"):
        return expand_home(text)
    meant = Path(os.path.expanduser(text)).absolute()
    literal = Path(text).absolute()
    if _holds_files(literal):
        if _holds_files(meant) and os.path.realpath(meant) != os.path.realpath(literal):
            raise StartupError(
                f"{where} {text}: both {meant} and {literal} hold files. Earlier versions of dkv did not expand '~', "
                "and used the second path. Nothing was changed; give the full path of the one that is meant."
            )
        return literal
    if meant == literal:
        raise StartupError(f"{where} {text}: no home directory is known for {Path(text).parts[0]}. Give the full path.")
    if not _holds_files(meant):
        beside = [] if config_file is None else [config_file.absolute().parent]
        for start in (*beside, Path(os.path.expanduser("~")), Path("/")):
            if _holds_files(start / text):
                raise StartupError(
                    f"{where} {text}: {meant} has no data, but {start / text} has, because earlier versions of dkv "
                    "did not expand '~'. Nothing was changed; move the data, or give the full path of the one that is "
                    "meant."
                )
    return meant


def _refuse_other_spelling(where: str, text: str) -> None:
    """Raise ``StartupError`` if the data are in a directory whose name is ``text`` in the locale's encoding.

    Python uses UTF-8 for file names unless ``PYTHONUTF8`` is 0, so the node would start empty beside its data.
    """
    try:
        spelt = os.fsdecode(text.encode(locale.getencoding(), "surrogateescape"))
    except UnicodeEncodeError:
        return
    if _holds_files(expand_home(spelt)) and not _holds_files(expand_home(text)):
        raise StartupError(
            f"{where} {text}: this directory has no data, but the one whose name is written in {locale.getencoding()} "
            "has. Nothing was changed; set PYTHONUTF8=0 to use that one, or rename it."
        )


def _holds_files(directory: Path) -> bool:
    """Return whether a directory has any files that could be a node's data. Returns True if it cannot be listed.

    ``lost+found`` is ignored. So is the file ``lock``, which even a start that was refused leaves behind.
    """
    try:
        return not {"lock", "lost+found"}.issuperset(os.listdir(directory))
    except OSError:
        return os.path.isdir(directory)


def read_secret(path: Path) -> bytes:
    secret = read_bytes("--secret-file", path).strip()
    if len(secret) < SECRET_BYTES_MIN:
        raise StartupError(f"--secret-file {path}: the secret must have at least {SECRET_BYTES_MIN} bytes.")
    return secret


def read_keyring(path: Path) -> Keyring:
    """Read a file with one gossip key per line, the primary first, or Serf's own keyring file."""
    text = decode_text(read_bytes("--gossip-key", path), errors="replace").strip()
    try:
        if text.startswith("["):
            return keyring_from_json(text)
        return Keyring(*(key_from_text(line.strip()) for line in text.splitlines() if line.strip()))
    except KeyringError as error:
        raise StartupError(
            f"--gossip-key {path}: {error}. It holds keys of 16, 24 or 32 bytes in base64, one a line, as "
            "`serf keygen` prints them."
        ) from None


def read_token(flag: str, path: Path) -> str:
    token = decode_text(read_bytes(flag, path), errors="replace").strip()
    if not token:
        raise StartupError(f"{flag} {path}: the file is empty.")
    return token


def may_differ(configured: Path, other: Path) -> bool:
    """Return whether using the file ``other`` instead of ``configured`` may give a node other credentials.

    Encodings and white space do not count. A file that is unreadable may differ, and so may a pipe, which can be read
    only once. If ``configured`` does not exist, there is nothing to differ from.
    """
    try:
        configured.stat()
    except FileNotFoundError:
        return False
    except OSError:
        return True
    try:
        if configured.samefile(other):
            return False
        if not (configured.is_file() and other.is_file()):
            return True
        first, second = (decode_text(read_bytes("", path), errors="replace").split() for path in (configured, other))
    except OSError, StartupError:
        return True
    return first != second


def read_bytes(flag: str, path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise StartupError(f"{flag} {path}: {error.strerror}.") from None
    if len(data) > FILE_BYTES_MAX:
        raise StartupError(
            f"{flag} {path}: it has over {FILE_BYTES_MAX // 2**20} MiB. Check that it is the right file."
        )
    return data


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8 or UTF-16, detected from the first bytes as for JSON, and normalize line ends."""
    text = data.decode(json.detect_encoding(data), errors).removeprefix("\ufeff")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def typography_hint(text: str) -> str:
    """Look for a curly quote or an unusual space in ``text``, and return a hint about it for an error message.

    Such characters are hard to spot in a file. Returns "" if there is none.
    """
    for number, line in enumerate(text.splitlines(), 1):
        if found := re.search("[\u00a0\u2018\u2019\u201c\u201d\u201e]", line.partition("#")[0]):
            return f" Line {number} has U+{ord(found[0]):04X}: only plain spaces and straight quotes will do."
    return ""
