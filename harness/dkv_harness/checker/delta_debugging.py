"""``minimize`` is delta debugging: it finds a small part of a list that still shows a failure.

The checker's explanations use it on operations, and ``chaos --shrink`` on faults. It is Zeller's ddmin with the
complements only.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def minimize(items: Sequence[T], suffice: Callable[[Sequence[T]], bool]) -> list[T]:
    """Leave out halves, quarters and at last single items, as long as the rest will ``suffice``."""
    kept, size = list(items), len(items)
    while size:
        size, start = (min(size, len(kept)) + 1) // 2, 0
        while start < len(kept):
            fewer = kept[:start] + kept[start + size :]
            if suffice(fewer):
                kept = fewer
            else:
                start += size
        if size == 1:
            break
    return kept
