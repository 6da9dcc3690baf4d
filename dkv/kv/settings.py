"""Settings of the whole cluster. They are stored in system rows (dkv's own keys), so all nodes use the same values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dkv.kv.commands import SYSTEM_PREFIX, VALUE_BYTES_MAX, Row

VALUE_BYTES_MAX_KEY: Final = SYSTEM_PREFIX + "value-bytes-max"


def value_bytes_max(system: Mapping[str, Row]) -> int:
    """Read the limit for a value's size from the system rows. The limit is never lowered, so that every stored value
    can be set again.
    """
    row = system.get(VALUE_BYTES_MAX_KEY)
    return VALUE_BYTES_MAX if row is None else int(row.value)
