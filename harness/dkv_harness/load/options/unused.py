"""Finds the settings in a ``locust.conf`` that Locust skips without a message. Pure."""

import re
from argparse import Namespace
from collections.abc import Iterator

from dkv_harness.experiment.event_list import parse_events
from dkv_harness.load.counters.requirement import parse_requirement

_SETTING = re.compile(r"^[ \t-]*dkv-(events|require)[ \t=:]+(.*?)(?:[ \t]+;(.*?))?(?:[ \t]#.*)?\s*?$", re.MULTILINE)


def in_configuration(file: str, text: str, options: Namespace) -> Iterator[str]:
    """Yield a warning if Locust silently ignores a part of ``dkv-events`` or ``dkv-require`` in a ``locust.conf``.

    Locust reads only the last line that sets an option, and treats everything after " ;" as a comment. Raises
    ValueError if such a comment is itself a valid list of events or a valid requirement.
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
