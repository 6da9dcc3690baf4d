"""Bytecode is there after ``compile_bytecode``, and where it cannot be kept that is said."""

import importlib.util
import sys
from pathlib import Path

import pytest
from dkv_harness.bench import commands


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """One of a single module, which ``compile_bytecode`` looks after instead of ours."""
    place = tmp_path / "seldom_imported"
    place.mkdir()
    (place / "__init__.py").write_text("VALUE = 1\n")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(commands, "PACKAGES", ("seldom_imported",))
    importlib.invalidate_caches()
    return place / "__init__.py"


def test_compile_bytecode_compiles_a_module_that_was_never_imported(package: Path) -> None:
    assert commands.compile_bytecode() == ""
    assert Path(importlib.util.cache_from_source(str(package))).is_file()


def test_compile_bytecode_returns_a_warning_if_a_module_cannot_be_compiled(package: Path) -> None:
    package.write_text("VALUE = (\n")
    assert "each start of a node compiled it" in commands.compile_bytecode()
