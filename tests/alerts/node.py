"""``dkv serve`` for the trial of the alerts. Its first argument is the directory with certificates and token."""

import resource
import runpy
import sys
from pathlib import Path

import dkv
from dkv.sharding.digests import Comparer

FILES_MAX = 400
STATE_BYTES_MAX = 8 * 2**20
"""Both are small, so that the trial soon reaches them."""

DISAGREE = "disagree"
"""While the directory has this file, no node tells the digests that another has."""


def disagree(directory: Path, name: str) -> None:
    answer, run = Comparer._answer, Comparer.run

    async def answer_otherwise(self, request, deadline):
        own = name if (directory / DISAGREE).exists() else ""
        groups = await answer(self, request, deadline)
        return {
            group: {index: digest + own for index, digest in by_index.items()} for group, by_index in groups.items()
        }

    async def run_faster(self):
        self._interval_s = 1.0  # As all other durations are divided.
        await run(self)

    Comparer._answer, Comparer.run = answer_otherwise, run_faster


if __name__ == "__main__":
    directory, name = Path(sys.argv[1]), sys.argv[sys.argv.index("--id") + 1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES_MAX, FILES_MAX))
    disagree(directory, name)
    if (directory / f"{name}.upgraded").exists():
        dkv.__version__ = "99.0.0"
    files = {"tls-cert": f"{name}.pem", "tls-key": f"{name}-key.pem", "tls-ca": "ca.pem", "token-file": "token"}
    flags = [f"--{flag}={directory / file}" for flag, file in files.items()]
    sys.argv[1:2] = ["serve", *flags, "--anonymous=allow", f"--state-bytes-max={STATE_BYTES_MAX}"]
    runpy.run_module("dkv", run_name="__main__")
