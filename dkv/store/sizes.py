"""Estimates the memory of folders as the quota does, so that ``dkv du`` adds up to ``dkv_kv_memory_bytes``."""

from collections.abc import Iterable

import msgspec

from dkv.errors import BadRequest
from dkv.kv.state_machine import KeyValue
from dkv.protocol.du import FolderSize, SizesPage
from dkv.raft.contracts import GroupId
from dkv.store.quota import KEY_OVERHEAD_BYTES
from dkv.store.versions_quota import VERSION_OVERHEAD_BYTES


class SizesQuery(msgspec.Struct, frozen=True):
    """A request for one page of the sizes in one Raft group. The fields are as in ``dkv.kv.sizes.read_sizes``."""

    group: GroupId
    prefix: str
    token: str
    of_versions: bool


def check_group(query: SizesQuery, groups: Iterable[GroupId]) -> None:
    """Raise ``BadRequest`` unless the query's group is one of ``groups``."""
    if query.group not in groups:
        raise BadRequest(f'This cluster has no group {query.group}. Ask for those in "groups" of the first reply.')


def sizes_page(machine: KeyValue, query: SizesQuery, groups: Iterable[GroupId]) -> SizesPage:
    """Read one page from the state of the query's group."""
    folders, token = machine.sizes(query.prefix, query.token, of_versions=query.of_versions)
    overhead_bytes = VERSION_OVERHEAD_BYTES if query.of_versions else KEY_OVERHEAD_BYTES
    sizes = [FolderSize(each.name, each.count, each.size_bytes + each.count * overhead_bytes) for each in folders]
    return SizesPage(sizes, token, sorted(groups))
