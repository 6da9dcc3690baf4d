"""Finds out how much memory this process may use, and parses and formats sizes in bytes."""

import os
import re
from fractions import Fraction
from pathlib import Path
from typing import Final

from dkv.runtime import linux

_PREFIXES: Final = "KMGT"
_SIZE: Final = re.compile(r"([0-9]{1,18})(?:\s*B|(\.[0-9]{1,9})?\s*([KMGT])(I?B?))?")


def memory_bytes(root: Path = Path("/")) -> int:
    """Return the machine's total memory, or the limit of this container or systemd unit if that is less."""
    machine = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([machine, *linux.memory_limits(root)])


def share_of_memory(share: float) -> int:
    """Return ``share`` of ``memory_bytes()``, in whole bytes."""
    return int(memory_bytes() * share)


def parse_size(text: str) -> int | None:
    """Parse a size such as ``2GB`` into bytes, or return None if the text is not a size.

    ``2GB`` uses powers of 1,000. ``2GiB``, ``2Gi`` and (as in systemd and Docker) ``2G`` use powers of 1,024.
    """
    match = _SIZE.fullmatch(text.strip().upper())
    if match is None:
        return None
    whole, fraction, prefix, suffix = match.groups("")
    unit = (1000 if suffix == "B" else 1024) ** (_PREFIXES.index(prefix) + 1) if prefix else 1
    size_bytes = int(Fraction(whole + fraction) * unit)
    return size_bytes if size_bytes < 10**18 else None  # The gossip tag for a memory limit holds at most 18 digits.


def format_size(size_bytes: int) -> str:
    """Format a size as ``1.5 GiB``."""
    power = min(max(size_bytes.bit_length() - 1, 0) // 10, len(_PREFIXES))
    return f"{size_bytes / 1024**power:.1f} {_PREFIXES[power - 1]}iB" if power else f"{size_bytes} B"
