"""The result folders that a released version wrote: a job must still work in them after an upgrade.

``python -m tests.system.kept_results`` runs COMMANDS with the ``dkv-harness`` and ``locust`` on PATH, and keeps their
folders as ``kept-results/VERSION.tar.xz``. Run it at each release. The archives of older versions stay as they are.
"""

import json
import shlex
import subprocess
import tarfile
import tempfile
from pathlib import Path

from tests.system.kept_data import without_owner

KEPT = Path(__file__).parent / "kept-results"
LOAD = "--dkv-keys 100 --dkv-event-time 2 --dkv-events 'kill leader'"
COMMANDS = {
    "chaos": "dkv-harness chaos --time 3 --rate 20 --seeds 1 --network hook --out {out}",
    "episodes": "dkv-harness chaos --episodes --time 4 --seeds 1 --network hook --out {out}",
    "locust": f"locust -f {{users}} --headless --dkv-nodes 3 --dkv-rate 50 {LOAD} --dkv-out {{out}}",
    "measure": f"dkv-harness measure --vary nodes=3 --rate 50 --rounds 1 --out {{out}} -- {LOAD}",
}
"""Each folder's name, and the command that writes it."""
TIMEOUT_S = 240


def command(name: str, users: Path, out: str = "") -> list[str]:
    """Return the words of a command. ``users`` is dkv's locustfile, and ``out`` replaces the folder's name."""
    return [word.format(users=users, out=out or name) for word in shlex.split(COMMANDS[name])]


def _without_paths(folder: Path, installation: Path) -> None:
    """Replace the paths of this machine, which the runs have recorded."""
    for path in filter(Path.is_file, folder.rglob("*")):
        content = path.read_bytes().replace(bytes(folder), b"/job").replace(bytes(installation), b"/packages")
        path.write_bytes(content)


def main() -> None:
    users = Path(subprocess.check_output(["dkv-harness", "loadtests"], text=True, timeout=TIMEOUT_S).strip())
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary).resolve()
        for name in COMMANDS:
            subprocess.run(command(name, users), cwd=folder, check=True, timeout=TIMEOUT_S)
        _without_paths(folder, users.parents[2])
        version = json.loads((folder / "chaos/seed-1/manifest.json").read_text())["versions"]["dkv"]
        KEPT.mkdir(exist_ok=True)
        with tarfile.open(KEPT / f"{version.split()[0]}.tar.xz", "w:xz") as archive:
            for name in COMMANDS:
                archive.add(folder / name, name, filter=without_owner)


if __name__ == "__main__":
    main()
