"""Finds what a user has asked for and a test would not do, so that nothing is dropped silently. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from dkv_harness.experiment.event_list import parse_events
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options import flags

OF_OUR_USERS = (
    *("client", "workload", "read_share", "keys", "zipf", "value_size"),
    *("level", "reads", "think_time", "timeout"),
)
_SETTING = re.compile(r"^[ \t-]*dkv-(events|require)[ \t=:]+(.*?)(?:[ \t]+;(.*?))?(?:[ \t]#.*)?\s*?$", re.MULTILINE)


def in_flags(options: Any, plan: flags.Plan, *, has_our_users: bool) -> Iterator[str]:
    """Yield a sentence for each flag that differs from its default, and has no effect on this test."""
    reasons = {} if has_our_users else dict.fromkeys(OF_OUR_USERS, "no user is a KvUser")
    if plan.rate_per_s:
        reasons["think_time"] = "the rate decides when users send"
    if not plan.finds_limit:
        reasons["step_time"] = "it is for --dkv-find-limit"
    if options.dkv_system != "dkv":
        reasons |= dict.fromkeys(("level", "reads", "run_dir"), "it is for dkv")
    defaults = flags.completed(None)
    for name, reason in reasons.items():
        if getattr(options, f"dkv_{name}") != getattr(defaults, f"dkv_{name}"):
            flag = f"--dkv-{name.replace('_', '-')}"
            yield f"{flag} has no effect: {reason}"


def in_configuration(file: str, text: str, options: Any) -> Iterator[str]:
    """Yield a sentence for each part of the events or the requirement in a ``locust.conf`` that Locust has skipped.

    Locust reads only a setting's last line, and takes what follows " ;" for a comment. Raises ValueError if such a
    comment is itself a list of events or a requirement.
    """
    settings = _SETTING.findall(text)
    for name, value, comment in settings:
        if value.strip("'\"") != getattr(options, f"dkv_{name}"):
            continue  # A later line or a flag replaces it.
        if sum(other == name for other, _, _ in settings) > 1:
            yield f"{file} has dkv-{name} more than once, and only the last counts"
        if not comment:
            continue
        skipped = f"{file}: ' ;' begins a comment, so dkv-{name} lacks {comment.strip()!r}"
        try:
            (parse_events if name == "events" else parse_requirement)(comment)
        except ValueError:
            yield skipped
        else:
            between = "';' with no space before it" if name == "events" else "commas"
            raise ValueError(f"{skipped}: separate its parts by {between}, and begin a comment with '#'")
