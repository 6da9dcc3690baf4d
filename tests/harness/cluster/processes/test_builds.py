"""Other builds of dkv: found in what people have, told apart, and never taken for this installation."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from dkv_harness.bench.systems import lineup
from dkv_harness.bench.systems.lineup import Programs
from dkv_harness.cluster.processes.builds import builds, this_build
from dkv_harness.errors import UsageError

import dkv


def unpacked(folder: Path, text: str) -> Path:
    (folder / "dkv").mkdir(parents=True)
    (folder / "dkv" / "__init__.py").write_text(text)
    (folder / "dkv" / "__main__.py").write_text("import dkv, sys; print(dkv.__version__, *sys.argv[1:])")
    return folder


def started(command: str | None) -> str:
    assert command is not None
    return subprocess.run([*shlex.split(command), "--name", "n1"], capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
def test_unpacked_wheels_of_the_same_version_get_distinct_build_names(tmp_path: Path) -> None:
    folders = [unpacked(tmp_path / name, "__version__ = '0.0.7'") for name in ("a folder", "b", "c")]
    found = builds(folders)
    assert [build.name for build in found] == ["dkv-0.0.7", "dkv-0.0.7-2", "dkv-0.0.7-3"]
    assert found[0].version.startswith("dkv 0.0.7, Python 3.")
    assert started(found[0].command) == "0.0.7 serve --name n1\n"
    assert list((folders[0] / "dkv" / "__pycache__").iterdir()), "its bytecode is kept"


@pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")
def test_a_build_from_a_git_checkout_is_named_after_its_commit(tmp_path: Path) -> None:
    folder = unpacked(tmp_path, "__version__ = '0.0.7'")
    who = ("-c", "user.name=a", "-c", "user.email=a@b")
    for words in (("init", "-q"), ("add", "dkv/__init__.py"), (*who, "commit", "-qm", "A commit")):
        subprocess.run(["git", "-C", str(folder), *words], check=True)
    told = subprocess.run(["git", "-C", str(folder), "rev-parse", "HEAD"], capture_output=True, text=True, check=True)
    (build,) = builds([folder])
    assert build.name == f"dkv-0.0.7-{told.stdout[:7]}"
    assert f"commit {told.stdout[:7]}" in build.version


def test_a_build_in_a_virtual_environment_runs_with_that_environments_python(tmp_path: Path) -> None:
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
    python.chmod(0o755)
    (build,) = builds([tmp_path])
    assert build.name.startswith(f"dkv-{dkv.__version__}")
    assert shlex.split(build.command or "")[0] == str(python)


@pytest.mark.parametrize(
    ("text", "told"),
    [(None, "no dkv is there"), ("import nowhere_to_be_found", "No module named 'nowhere_to_be_found'")],
)
def test_a_folder_without_a_usable_dkv_build_is_refused(tmp_path: Path, text: str | None, told: str) -> None:
    if text is not None:
        unpacked(tmp_path, text)
    with pytest.raises(UsageError, match=told):
        builds([tmp_path])


@pytest.mark.slow
def test_another_build_joins_the_benchmark_like_any_other_system(tmp_path: Path) -> None:
    others = builds([unpacked(tmp_path, "__version__ = '0.0.7'")])
    programs = Programs(builds=others)
    assert lineup.chosen("etcd,none", others) == ("dkv", "dkv-0.0.7", "etcd-grpc", "etcd")
    assert lineup.present(("dkv", "dkv-0.0.7"), programs) == (("dkv", "dkv-0.0.7"), ())
    ours, theirs = (lineup.make(name, tmp_path / "run", 3, programs) for name in ("dkv", "dkv-0.0.7"))
    assert (ours.name, ours.version()) == ("dkv", this_build().version)
    assert (theirs.name, theirs.version()) == ("dkv-0.0.7", others[0].version)
