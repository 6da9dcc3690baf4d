"""A changed source fails the tests of its line, and an unchanged one passes them."""

from pathlib import Path

import pytest

from tests.mutation.workspace import Fate, Workspace

PATH = "dkv/kv/log_clock.py"


@pytest.mark.slow
def test_a_broken_line_is_noticed_and_the_original_stays_as_it_was(tmp_path: Path) -> None:
    workspace = Workspace(tmp_path / "copy", ["tests/dkv/kv/test_log_clock.py"])
    source = workspace.source(PATH)
    line = source[: source.index("    return ")].count("\n") + 1
    assert workspace.fate_of(PATH, line, source.replace("    return ", "    raise  ", 1)) is Fate.KILLED
    assert workspace.source(PATH) == source
    assert workspace.fate_of(PATH, line, source) is Fate.SURVIVED
