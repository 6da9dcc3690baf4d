"""``minimize`` is delta debugging: it finds a small part of a list that still shows a failure.

The checker's explanations use it on operations, and ``chaos --shrink`` on faults. It is a variant of Zeller's ddmin
that only tries removing each chunk, and never keeping a chunk alone.
"""

from collections.abc import Callable, Sequence


def minimize[T](items: Sequence[T], suffice: Callable[[Sequence[T]], bool]) -> list[T]:
    """Return a small sublist of ``items`` for which ``suffice`` still returns True.

    It tries to remove halves, then quarters, and finally single items.
    """
    kept = list(items)
    size = len(items)
    while size:
        size = (min(size, len(kept)) + 1) // 2
        start = 0
        while start < len(kept):
            fewer = kept[:start] + kept[start + size :]
            if suffice(fewer):
                kept = fewer
            else:
                start += size
        if size == 1:
            break
    return kept
