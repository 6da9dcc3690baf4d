"""How much memory is free, on a machine and in a container."""

from pathlib import Path

import pytest
from dkv_harness.runtime import linux

CACHED = "anon 60\nfile 1940\nshmem 40\ninactive_file 1800\nactive_file 100\n"


@pytest.mark.parametrize(
    ("limit", "stat", "free_bytes"),
    [("max", CACHED, 4096), ("2048", "", 48), ("2048", CACHED, 1948), ("9000", CACHED, 4096), ("1000", "", 0)],
)
def test_the_page_cache_counts_as_free_memory(limit: str, stat: str, free_bytes: int, tmp_path: Path) -> None:
    group = {"max": limit, "current": "2000", "stat": stat}
    files = {"proc/meminfo": "MemAvailable: 4 kB", **{f"sys/fs/cgroup/memory.{name}": group[name] for name in group}}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert linux.free_memory_bytes(tmp_path) == free_bytes
