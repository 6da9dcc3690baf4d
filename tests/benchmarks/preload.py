"""A load test's preload beside ``dkv import``: ``python -m tests.benchmarks.preload [KEYS [OPTIONS OF UP]]``.

Each writes the same keys of 100 bytes, a million by default, to a new cluster of three nodes, in the order A B B A.
The preload lasts from Locust's line that announces it to the one that starts the users.
The exit code is 1 if it takes over 1.5 times as long as the import.
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from dkv_harness.load.clients import records
from dkv_harness.measure.locust_words import USERS_FILE

from tests.system.locust_command import LOCUST, clean
from tests.system.testbed import Testbed

RATIO_MAX = 1.5


def import_s(testbed: Testbed, keys: int) -> float:
    path = testbed.run_dir.path / "keys.jsonl"
    with path.open("w") as file:
        file.writelines(json.dumps({"key": records.key(number), "val": "v" * 100}) + "\n" for number in range(keys))
    began_s = time.monotonic()
    dkv(testbed, "import", str(path))
    return time.monotonic() - began_s


def preload_s(testbed: Testbed, keys: int) -> float:
    words = ["-f", str(USERS_FILE), "--headless", "-t", "1s", "--dkv-keys", str(keys), "--dkv-read-share", "1"]
    words += ["--dkv-run-dir", str(testbed.run_dir.path)]
    with subprocess.Popen([*LOCUST, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as locust:
        lines = [(time.monotonic(), line) for line in locust.stdout]
    began_s = next(at_s for at_s, line in lines if "preloading" in line)
    return next(at_s for at_s, line in lines if "Ramping" in line) - began_s


def dkv(testbed: Testbed, *words: str) -> bytes:
    run_dir = testbed.run_dir
    environ = clean(DKV_NODES=",".join(node.rest for node in run_dir.load().nodes))
    if run_dir.root_token.exists():
        environ |= {"DKV_TLS_CA": str(run_dir.authority), "DKV_TOKEN_FILE": str(run_dir.root_token)}
    return subprocess.run([sys.executable, "-m", "dkv", *words], env=environ, capture_output=True, check=True).stdout


def main(keys: str = "1000000", *options: str) -> int:
    total_s = {import_s: 0.0, preload_s: 0.0}
    for write in (import_s, preload_s, preload_s, import_s):
        with tempfile.TemporaryDirectory() as folder:
            testbed = Testbed(Path(folder))
            try:
                testbed.verb("up", "3", "-d", *options)
                took_s = write(testbed, int(keys))
                assert int(dkv(testbed, "count", records.PREFIX)) == int(keys), "the store lacks keys"
            finally:
                testbed.down()
        total_s[write] += took_s
        print(f"{write.__name__}: {took_s:.1f}", flush=True)
    ratio = total_s[preload_s] / total_s[import_s]
    print(f"ratio {ratio:.2f}, of at most {RATIO_MAX}")
    return int(ratio > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
