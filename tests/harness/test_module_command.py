"""Our own programs are found wherever people type a verb: in a project that has packages of the same names, too."""

import subprocess
from pathlib import Path

import pytest
from dkv_harness.cluster.processes.process import module_command

pytestmark = pytest.mark.real_starts


@pytest.mark.slow
@pytest.mark.parametrize(("module", "arguments"), [("dkv_harness", ("--help",)), ("dkv", ("--help",))])
def test_the_harness_starts_its_own_modules_even_if_the_directory_has_packages_of_that_name(
    module: str, arguments: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for package in ("harness", "dkv"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise SystemExit('this is not ours')")
    monkeypatch.chdir(tmp_path)
    command = [*module_command(module), *arguments]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def test_subprocesses_started_inside_a_checkout_use_the_modules_of_that_checkout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(Path(__file__).parent.parent.parent)
    assert "-P" not in module_command("dkv")
