"""Formats a cluster's simulated conditions, such as a CPU limit, for ``status``, reports and saved runs."""

from collections.abc import Mapping
from typing import Any

_DELAYS = {"round_trip_s": "round trip", "flush_s": "flush"}


def conditions_in(options: Mapping[str, Any]) -> str:
    """Describe the simulated conditions in a cluster's options or a manifest, as in "production, flush 2 ms".

    Return "" if there are none.
    """
    parts = ["production"] if options.get("production") else []
    for field, name in _DELAYS.items():
        delay_s = options.get(field)
        if delay_s and isinstance(delay_s, int | float):
            parts.append(f"{name} {delay_s * 1000:g} ms")
    share = options.get("cpu")
    if share and isinstance(share, int | float):
        parts.append(f"CPU limit {share:g}")
    return ", ".join(parts)
