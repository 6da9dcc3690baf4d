"""These functions tell how much memory this process may have, and parse and print sizes. The settings and the store's
quota use them.
"""

from __future__ import annotations

import os
import re
from fractions import Fraction
from pathlib import Path
from typing import Final

from dkv.runtime import linux

_PREFIXES: Final = "KMGT"
_SIZE: Final = re.compile(r"([0-9]{1,18})(?:\s*B|(\.[0-9]{1,9})?\s*([KMGT])(I?B?))?")


def memory_bytes(root: Path = Path("/")) -> int:
    """The machine's memory, or the limit of a container or a systemd unit where that is less, used or not."""
    machine = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([machine, *linux.memory_limits(root)])


def share_of_memory(share: float) -> int:
    """Return ``share`` of ``memory_bytes()``, in whole bytes."""
    return int(memory_bytes() * share)


def parse_size(text: str) -> int | None:
    """Bytes, or None for what is no size. ``2GB`` counts in thousands. ``2GiB``, ``2Gi`` and, as for systemd and
    Docker, ``2G`` count in 1,024s."""
    match = _SIZE.fullmatch(text.strip().upper())
    if match is None:
        return None
    whole, fraction, prefix, suffix = match.groups("")
    unit = (1000 if suffix == "B" else 1024) ** (_PREFIXES.index(prefix) + 1) if prefix else 1
    size_bytes = int(Fraction(whole + fraction) * unit)
    return size_bytes if size_bytes < 10**18 else None  # Gossip tells the others at most 18 digits.


def format_size(size_bytes: int) -> str:
    """Format a size as ``1.5 GiB``."""
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, len(_PREFIXES))
    return f"{size_bytes / 1024**power:.1f} {_PREFIXES[power - 1]}iB" if power else f"{size_bytes} B"
