"""When the heap is moved into large pages, which parts of the memory are asked for, and that Linux does it."""

import re
from pathlib import Path
from typing import Any

import pytest

from dkv.node.large_pages import KEYS_MIN, LargePages
from dkv.runtime.linux import LARGE_PAGE_BYTES, heap_ranges, move_heap

MAPS = """\
5590c0000000-5590c0601000 r-xp 00000000 08:01 131 /usr/bin/python3.11
5590c0700000-5590c0b00000 rw-p 00000000 00:00 0 [heap]
7f0000100000-7f0000700000 rw-p 00000000 00:00 0
7f0000700000-7f0000900000 rw-p 00000000 00:00 0
7f0000a10000-7f0000bff000 rw-p 00000000 00:00 0
7f0001000000-7f0001800000 ---p 00000000 00:00 0
7f0002000000-7f0002800000 rw-p 00000000 08:01 177 /var/lib/dkv/log.db-shm
7ffc00000000-7ffc00800000 rw-p 00000000 00:00 0 [stack]
"""


def test_heap_ranges_cover_only_whole_large_pages_of_the_heap() -> None:
    assert [(hex(first), hex(last)) for first, last in heap_ranges(MAPS)] == [
        ("0x5590c0800000", "0x5590c0a00000"),
        ("0x7f0000200000", "0x7f0000600000"),
    ]


def test_the_heap_is_moved_to_large_pages_whenever_the_key_count_grows_by_half() -> None:
    sizes, moved_at = [0], []

    def background(work: Any, done: Any) -> None:
        done(work())

    pages = LargePages(lambda: sizes[-1], background, lambda: moved_at.append(sizes[-1]))
    for count in [*range(0, 4 * KEYS_MIN, KEYS_MIN // 2), 0, 4 * KEYS_MIN]:
        sizes.append(count)
        pages.follow()
    assert [size / KEYS_MIN for size in moved_at] == [1, 1.5, 2.5, 4]


def test_missing_large_page_support_is_ignored_but_other_errors_are_raised() -> None:
    for error in (FileNotFoundError("no such setting"), AssertionError("a bug")):
        pages = LargePages(lambda: KEYS_MIN, lambda work, done, error=error: done(error), lambda: None)  # type: ignore[misc]
        if isinstance(error, OSError):
            pages.follow()
        else:
            with pytest.raises(AssertionError, match="a bug"):
                pages.follow()


def collapses_on_demand() -> bool:
    """Linux 6.1 or later, and nobody has turned it off."""
    release = re.match(r"(\d+)\.(\d+)", Path("/proc/sys/kernel/osrelease").read_text())
    assert release is not None
    setting = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    return (int(release[1]), int(release[2])) >= (6, 1) and setting.exists() and "[never]" not in setting.read_text()


@pytest.mark.slow
@pytest.mark.skipif(
    not Path("/proc/self/maps").exists() or not collapses_on_demand(),
    reason="needs Linux 6.1 with transparent huge pages on",
)
def test_linux_moves_the_heap_into_large_pages_and_keeps_its_contents() -> None:
    rows = [bytes(100) + number.to_bytes(4) for number in range(100_000)]
    before = large_bytes()
    move_heap()
    assert large_bytes() >= before + 2 * LARGE_PAGE_BYTES
    assert [row[100:] for row in rows] == [number.to_bytes(4) for number in range(100_000)]


def large_bytes() -> int:
    found = re.search(r"AnonHugePages: +(\d+) kB", Path("/proc/self/smaps_rollup").read_text())
    assert found is not None
    return int(found[1]) * 1024
