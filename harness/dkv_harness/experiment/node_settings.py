"""Gives a plan's settings to dkv's nodes, in a configuration file."""

import shlex
from collections.abc import Mapping
from pathlib import Path

from dkv_harness.cluster.configuration.spec import words_of
from dkv_harness.faults.plan.plan import HISTORY_CHANGES, Plan

CONFIGURATION = "dkv.toml"
TABLES = {"scrub_interval_s": "[integrity]", HISTORY_CHANGES: ""}
"""Maps a dkv setting to the header of its TOML table, or to "" for none. Others go into ``[raft_options]``."""


def settings_of(plan: Plan, node_command: str | None) -> dict[str, int | str]:
    """Return the dkv settings for a run of this plan.

    A plan of episodes (steps that interrupt Raft activities) also asks for very small size limits, such as for log
    files. A short watch history is only for the testbed's own nodes, since a ``node_command`` may have its own
    ``--config``, which these settings would replace.
    """
    limits = plan.episodes.limits if plan.episodes else {}
    if HISTORY_CHANGES in plan.mix and node_command is None:
        limits = {**limits, HISTORY_CHANGES: plan.mix[HISTORY_CHANGES]}
    return {**limits, **plan.settings}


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
