"""Ports are kept, and nothing depends on it."""

from pathlib import Path

import pytest

from dkv.errors import StartupError
from dkv.node.listeners import Ports, listen_preferring_last_port, load_ports, save_ports


def test_saved_ports_are_loaded_again_and_a_damaged_file_gives_the_defaults(tmp_path: Path) -> None:
    path = tmp_path / "ports.json"
    assert load_ports(path) == Ports()
    save_ports(path, Ports(1, 2, 3))
    assert load_ports(path) == Ports(1, 2, 3)
    for damaged in ("{", '{"rest": 70000}', "[]"):
        path.write_text(damaged)
        assert load_ports(path) == Ports()


def test_a_failure_to_save_the_ports_file_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "ports.part").mkdir()
    save_ports(tmp_path / "ports.json", Ports(1, 2, 3))
    assert load_ports(tmp_path / "ports.json") == Ports()


@pytest.mark.parametrize(
    ("wanted", "before", "taken", "got"),
    [
        (0, 0, set(), 0),
        (0, 7, set(), 7),
        (0, 7, {7}, 0),
        (8, 7, set(), 8),
        (8, 7, {8}, None),
    ],
)
def test_a_node_without_a_configured_port_prefers_its_previous_port(
    wanted: int, before: int, taken: set[int], got: int | None
) -> None:
    def listen(port: int) -> int:
        if port in taken:
            raise StartupError("taken")
        return port

    if got is None:
        with pytest.raises(StartupError):
            listen_preferring_last_port(wanted, before, listen)
    else:
        assert listen_preferring_last_port(wanted, before, listen) == got
