"""A backup as a version wrote it, which every later version must restore.

``python -m tests.system.kept_backup [--sharded]`` adds one of this checkout's formats to ``kept-data``, if it is new.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from dkv.client import Client
from dkv.kv import blocks
from dkv.protocol import backup_format
from dkv.raft.storage import checkpoint
from tests.system.kept_data import KEPT, asks_for_groups, fill, fill_groups, found, node, take

NEWEST = KEPT / f"format-{backup_format.FORMAT}-{checkpoint.FORMAT}-{blocks.FORMAT}.backup"
NEWEST_SHARDED = NEWEST.with_stem(f"{NEWEST.stem}-sharded")


def main() -> None:
    is_sharded = asks_for_groups()
    file = NEWEST_SHARDED if is_sharded else NEWEST
    if file.exists():
        sys.exit(f"{file} is there already, and stays as it is.")
    with tempfile.TemporaryDirectory() as folder, node(Path(folder)) as (rest, _), Client(rest) as client:
        (fill_groups if is_sharded else fill)(client)
        want = {"keys": found(client), "locks": {"held": take(client, "held")}}
        subprocess.run([sys.executable, "-m", "dkv", "backup", str(file), "-n", rest], check=True)
        file.with_suffix(".json").write_text(json.dumps(want) + "\n")


if __name__ == "__main__":
    main()
