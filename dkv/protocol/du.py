"""The reply of ``GET /v1/du``, which nodes also send each other."""

from typing import Final

import msgspec

PATH: Final = "/v1/du"


class FolderSize(msgspec.Struct, gc=False):
    """The number of keys, or of versions, in one folder, and their estimated memory. A key in no folder is its own."""

    name: str
    count: int
    memory_bytes: int


class SizesPage(msgspec.Struct):
    """One page of the sizes in one Raft group, in the order of the names. A folder may go on in the next page.

    ``next`` is the ``token`` for the next page, or null after the last. ``groups`` are all groups of the cluster.
    """

    sizes: list[FolderSize]
    next: str | None
    groups: list[int]
