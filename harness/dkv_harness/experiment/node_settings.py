"""Gives a plan's settings to dkv's nodes, in a configuration file."""

from __future__ import annotations

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from dkv_harness.cluster.startup import words_of
from dkv_harness.faults.plan.plan import HISTORY_CHANGES, Plan

CONFIGURATION = "dkv.toml"
TABLES = {"scrub_interval_s": "[integrity]", HISTORY_CHANGES: ""}
"""Maps a dkv setting to the header of its TOML table, or to "" for none. Others go into ``[raft_options]``."""
NEWEST_LIMIT = "journal_bytes"
"""The name of the dkv setting that shows whether a dkv version accepts very small size limits.

Any version that knows this setting accepts all the small limits that chaos runs use. Older versions reject some of
those limits, and silently increase others.
"""
PROBE_S = 60.0
"""The timeout for a trial start of a node, which is expected to exit because of an unknown setting.

It is long because a wrapper such as ``uv run`` may have to install dkv first.
"""


def settings_of(plan: Plan, node_command: str | None) -> dict[str, int | str]:
    """Return the dkv settings for a run of this plan.

    A plan of episodes (steps that interrupt Raft activities) also asks for very small size limits, such as for log
    files. These are included only if the dkv version that ``node_command`` starts accepts them. A short watch
    history is only for the testbed's own nodes, since a ``node_command`` may start a version before 0.18.
    """
    limits = plan.episodes.limits if plan.episodes else {}
    if limits and node_command is not None and not accepts_small_limits(node_command):
        limits = {}
    if HISTORY_CHANGES in plan.mix and node_command is None:
        limits = {**limits, HISTORY_CHANGES: plan.mix[HISTORY_CHANGES]}
    return {**limits, **plan.settings}


@cache
def accepts_small_limits(node_command: str) -> bool:
    """Whether the dkv version that ``node_command`` starts accepts very small size limits.

    To find out, this starts a node with an invalid setting. Every version then exits and lists the settings that it
    knows, and the list is searched for ``NEWEST_LIMIT``. A wrapper script might replace the invalid configuration with
    its own. To keep the node from really starting in that case, its data directory is set to a plain file.
    """
    with tempfile.TemporaryDirectory() as folder:
        command = configured(Path(folder), node_command, {"unknown": 0})
        words = [*words_of(command), "--id", "probe", "--data-dir", str(Path(folder, CONFIGURATION))]
        try:
            refusal = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_S)
        except OSError, subprocess.TimeoutExpired:
            return False  # The cluster's start fails in the same way, and reports why.
    output = refusal.stderr + refusal.stdout
    accepts = NEWEST_LIMIT.encode() in output
    if not accepts:
        reason = (
            f"this version of dkv lacks the setting {NEWEST_LIMIT}"
            if b"unknown setting" in output
            else "the node command did not report which settings it knows"
        )
        print(
            f"WARNING: {reason}, so --episodes cannot lower its log and message size limits. "
            "The run is less likely to test snapshots, flow control and new log segments",
            file=sys.stderr,
        )
    return accepts


def configured(path: Path, command: str, settings: Mapping[str, int | str]) -> str:
    """Write the settings, if any, to a configuration file, and return the command with ``--config`` added for it."""
    if not settings:
        return command
    tables = {"": ""}  # Settings without a table must come first.
    for name, value in settings.items():
        table = TABLES.get(name, "[raft_options]")
        tables[table] = tables.get(table, f"{table}\n") + f"{name} = {value}\n"
    path.mkdir(parents=True, exist_ok=True)
    file = (path / CONFIGURATION).resolve()
    file.write_text("".join(tables.values()))
    return shlex.join([*words_of(command), "--config", str(file)])
