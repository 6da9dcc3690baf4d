"""Keeps ``dkv backup`` from overwriting the backup of another cluster.

A single node that has lost its disk founds a new, empty cluster, and the next scheduled backup would replace the only
copy of the data. Refusing that backup is no remedy, since a restored cluster has a new id too.
"""

from itertools import chain, count
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from dkv.protocol.backup_format import MAGIC, BadBackup, Reader
from dkv.runtime.files import OS_FILES


class KeptBackup(NamedTuple):
    """A backup under its new name. ``cluster`` is None if the file does not tell it."""

    path: Path
    cluster: str | None


def keep_if_foreign(path: Path, own_cluster: str) -> KeptBackup | None:
    """Rename the file ``path`` if it may be a backup of another cluster than ``own_cluster``. Raises ``OSError``."""
    try:
        with path.open("rb") as file:
            if file.read(len(MAGIC)) != MAGIC:
                return None
            file.seek(0)
            cluster = Reader(file.read).manifest.cluster
    except FileNotFoundError:
        return None
    except OSError, BadBackup:  # It may belong to another user, or have a newer format.
        cluster = None
    if cluster == own_cluster:
        return None
    kept = _unused_path(path, quote(cluster or "unknown", safe=""))
    OS_FILES.rename(path, kept)
    OS_FILES.fsync_directory(path.parent)
    return KeptBackup(kept, cluster)


def _unused_path(path: Path, suffix: str) -> Path:
    name = f"{path.name}.{suffix}"
    names = chain([name], (f"{name}.{number}" for number in count(2)))
    return next(each for each in map(path.with_name, names) if not each.exists(follow_symlinks=False))
