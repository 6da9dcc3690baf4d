"""The testbed reads what the command ``dkv`` prints."""

import os
from pathlib import Path

import pytest
from dkv_harness.cluster.processes.dkv_command import run_dkv
from dkv_harness.errors import Refused


@pytest.mark.slow
def test_a_path_keeps_its_bytes_in_a_locale_that_is_not_utf_8(latin_1, tmp_path: Path, monkeypatch) -> None:
    for name, value in latin_1.items():
        monkeypatch.setenv(name, value)
    missing = tmp_path / os.fsdecode(b"m\xfcller")
    with pytest.raises(Refused) as refusal:
        run_dkv("restore", missing, "--data-dir", tmp_path / "new")
    assert str(missing) in str(refusal.value)
