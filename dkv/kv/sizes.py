"""Adds up the stored sizes of keys by folder, one page at a time, for ``dkv du``. No value is decoded.

Keys that have expired count until they are swept, as they do in the memory quota.
"""

from typing import Final

from dkv.kv.commands import FIRST_USER_KEY, utf8_bytes
from dkv.kv.digest import DIGEST_BYTES
from dkv.kv.key_order import end_of
from dkv.kv.pages import PAGE_KEYS_MAX, SLICE_NAMES
from dkv.kv.rows import Rows
from dkv.kv.versions import names
from dkv.protocol.folders import folder_of
from dkv.slots import slot_of

SIZED_NAMES_MAX: Final = 2 * PAGE_KEYS_MAX
"""How many items of the key index one page examines. That takes about as long as one page of a scan."""

FOLDERS_MAX: Final = PAGE_KEYS_MAX // 2
"""How many folders a page may have. Each costs about as much as two keys of a scan's reply."""


class StoredFolder:
    """The rows of one folder within a page: their number, and the size of their names and encoded values."""

    __slots__ = ("count", "name", "size_bytes")

    def __init__(self, name: str) -> None:
        self.name = name
        self.count = 0
        self.size_bytes = 0


def read_sizes(
    prefix: str, token: str, rows: Rows, visible: bytes, *, of_versions: bool
) -> tuple[list[StoredFolder], str | None]:
    """Return the folders one level below ``prefix`` in order, and the next page's token, or None after the last page.

    A token is the name at which its page begins, without the prefix. So it never leads outside of the prefix. With
    ``of_versions``, the versions of kept keys are measured in place of the keys. ``visible`` is as in ``read_page``.
    """
    stem = names.under(prefix) if of_versions else prefix
    first = stem + token if of_versions else max(stem + token, FIRST_USER_KEY)
    folders: list[StoredFolder] = []
    folder_stem = ""
    """What the names in the last folder begin with, or "" if that is a single key."""
    last = ""
    examined = 0
    for names_in_slice in rows.order.slices(first, end_of(stem), SLICE_NAMES):
        for name in names_in_slice:
            examined += 1
            if name == last:  # A duplicate: the key was removed and set again.
                continue
            if examined > SIZED_NAMES_MAX or len(folders) == FOLDERS_MAX:
                return folders, name[len(stem) :]
            last = name
            record = rows.record(name)
            if record is None or (visible and not visible[slot_of(name)]):
                continue
            if not folder_stem or not name.startswith(folder_stem):
                key = names.key_in(name) if of_versions else name
                folder_name = folder_of(key, len(prefix))
                folder_stem = names.under(folder_name) if of_versions and folder_name else folder_name
                if folder_name or not folders or folders[-1].name != key:
                    folders.append(StoredFolder(folder_name or key))
            folder = folders[-1]
            folder.count += 1
            folder.size_bytes += len(record) - DIGEST_BYTES + utf8_bytes(name)
    return folders, None
