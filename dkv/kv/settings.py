"""Settings of the whole cluster. They are stored in system rows (dkv's own keys), so all nodes use the same values."""

from collections.abc import Mapping
from typing import Final

from dkv.kv.commands import SYSTEM_PREFIX, VALUE_BYTES_MAX, Row

VALUE_BYTES_MAX_KEY: Final = SYSTEM_PREFIX + "value-bytes-max"


def value_bytes_max(system: Mapping[str, Row]) -> int:
    """Return the cluster's size limit for values, as stored in dkv's internal keys (``system``).

    The limit is never lowered, so that every stored value can always be written again.
    """
    row = system.get(VALUE_BYTES_MAX_KEY)
    return VALUE_BYTES_MAX if row is None else int(row.value)
