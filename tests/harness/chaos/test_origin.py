"""From which folder a kept run is repeated."""

from pathlib import Path

import pytest
from dkv_harness.chaos.origin import folder_for, relative_names


@pytest.mark.parametrize(
    ("system", "command", "files", "expected"),
    [
        ("maelstrom", "./raft", "started/raft", "started"),
        ("maelstrom", "./raft", "started/raft here/raft", "here"),
        ("maelstrom", "./raft", "project/raft", "project"),
        ("maelstrom", "./raft", "started/raft project/raft", "started"),
        ("maelstrom", "./raft", "raft", "here"),  # Every user may write there.
        ("maelstrom", "./raft", "", "here"),
        ("maelstrom", "sh -c 'exec python3 src/raft.py'", "started/src/raft.py here/Makefile", "started"),
        ("maelstrom", "/bin/raft --config=raft.toml", "started/raft.toml", "started"),
        ("maelstrom", "go run .", "started/go.mod", "started"),
        ("maelstrom", "go run .", "started/go.mod here/go.mod", "here"),
        ("dkv", "python -m tests.zoo.node serve", "started/tests/zoo/node.py here/tests/other.py", "started"),
        ("tiny:Tiny", None, "started/tiny.py", "started"),
        ("stores.tiny:Tiny", None, "project/stores/tiny/__init__.py", "project"),
        ("etcd", None, "started/etcd started/Makefile", "here"),
    ],
)
def test_a_replay_runs_in_the_folder_that_contains_the_recorded_program_or_adapter(
    system: str, command: str | None, files: str, expected: str, tmp_path: Path
) -> None:
    for name in (*files.split(), "project/runs/bad/plan.json"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    tmp_path.chmod(0o777)
    names, run = relative_names(system, command), tmp_path / "project" / "runs" / "bad"
    assert folder_for(names, tmp_path / "here", str(tmp_path / "started"), run) == tmp_path / expected
