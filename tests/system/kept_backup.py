"""A backup as a version wrote it, which every later version must restore.

``python -m tests.system.kept_backup`` adds the one of this checkout's formats to ``kept-data``. It replaces none.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from dkv import backup_format
from dkv.client import Client
from dkv.kv import blocks
from dkv.raft import checkpoint
from tests.system.kept_data import KEPT, fill, found, node, take

NEWEST = KEPT / f"format-{backup_format.FORMAT}-{checkpoint.FORMAT}-{blocks.FORMAT}.backup"


def main() -> None:
    if NEWEST.exists():
        sys.exit(f"{NEWEST} is there already, and stays as it is.")
    with tempfile.TemporaryDirectory() as folder, node(Path(folder)) as (rest, _), Client(rest) as client:
        fill(client)
        want = {"keys": found(client), "locks": {"held": take(client, "held")}}
        subprocess.run([sys.executable, "-m", "dkv", "backup", str(NEWEST), "-n", rest], check=True)
        NEWEST.with_suffix(".json").write_text(json.dumps(want) + "\n")


if __name__ == "__main__":
    main()
