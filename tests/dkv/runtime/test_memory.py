"""Which limit binds a process, and sizes in words."""

from pathlib import Path

import pytest

from dkv.runtime.memory import format_size, memory_bytes, parse_size

UNIT = "system.slice/dkv.service"


@pytest.mark.parametrize(
    ("cgroup", "files", "limit"),
    [
        (f"0::/{UNIT}", {f"{UNIT}/memory.max": "5000", "system.slice/memory.max": "max"}, 5000),
        (f"0::/{UNIT}", {f"{UNIT}/memory.max": "5000", "system.slice/memory.max": "4000"}, 4000),
        (f"0::/{UNIT}", {f"{UNIT}/memory.max": "5000", f"{UNIT}/memory.high": "3000"}, 3000),
        (f"0::/{UNIT}", {"system.slice/other.service/memory.max": "5000"}, None),
        ("0::/", {"memory.max": "5000"}, 5000),
        ("", {"memory.max": "5000"}, 5000),
        (f"5:cpu:/\n4:memory:/{UNIT}\n0::/", {f"memory/{UNIT}/memory.limit_in_bytes": "5000"}, 5000),
        ("4:memory:/docker/a:b", {"memory/memory.limit_in_bytes": "5000"}, 5000),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, None),
    ],
)
def test_available_memory_is_the_minimum_of_the_cgroup_limits_and_the_machine_memory(
    tmp_path: Path, cgroup: str, files: dict[str, str], limit: int | None
) -> None:
    machine = memory_bytes(tmp_path)
    for name, text in {"proc/self/cgroup": cgroup, **{f"sys/fs/cgroup/{k}": v for k, v in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_bytes(tmp_path) == (limit or machine)


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [("7", 7), ("2GiB", 2 << 30), ("2Gi", 2 << 30), ("2g", 2 << 30), ("2 GB", 2 * 10**9), ("1.5MiB", 3 << 19)]
    + [(text, None) for text in ("", "GiB", "-1", "1.5", "2 GiBs", "1e9", "nan", "9999999TiB")],
)
def test_parse_size_converts_text_to_a_byte_count(text: str, size_bytes: int | None) -> None:
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize("text", ["0 B", "1023 B", "1.0 KiB", "1.5 GiB", "2048.0 TiB"])
def test_format_size_is_the_inverse_of_parse_size(text: str) -> None:
    size_bytes = parse_size(text)
    assert size_bytes is not None
    assert format_size(size_bytes) == text
