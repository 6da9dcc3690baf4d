"""How ``status``, reports and kept runs name a cluster's conditions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_DELAYS = {"round_trip_s": "round trip", "flush_s": "flush"}


def conditions_in(options: Mapping[str, Any]) -> str:
    """Name the conditions among a cluster's options or in a manifest, as in "production, flush 2 ms"; "" if none."""
    parts = ["production"] if options.get("production") else []
    for field, name in _DELAYS.items():
        delay_s = options.get(field)
        if delay_s and isinstance(delay_s, int | float):
            parts.append(f"{name} {delay_s * 1000:g} ms")
    share = options.get("cpu")
    if share and isinstance(share, int | float):
        parts.append(f"CPU limit {share:g}")
    return ", ".join(parts)
