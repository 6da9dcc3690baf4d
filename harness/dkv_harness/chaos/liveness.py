"""Names the check that a healthy majority serves during faults, which ``chaos.episodes.service`` makes."""

import re

from dkv_harness.faults.plan.steps import NodeFault
from dkv_harness.history.records import declare_check

NAME = declare_check(
    "liveness during faults", "each majority serves a write and reads while the other nodes are faulty"
)
GIVE_UP_FACTOR = 2
"""After this multiple of the liveness time limit, a fault is healed without having been checked."""
_OF_EPISODE = re.compile(r"(.+) did not serve a \w+ within (\S+) s, although .+ majority \((\S+) ([^;]+).*\)")
_RELEASED_FAULTS = {
    NodeFault.HUNG_DISK.value: "its disk hangs",
    NodeFault.FULL_DISK.value: "disk-full",
    NodeFault.KILLED.value: "kill",
    NodeFault.PAUSED.value: "pause",
}


def in_released_wording(sentence: str) -> str:
    """Rewrite the message of an episode's liveness violation in the wording that older releases used.

    Users' files of known violations may match on that wording. Other messages are returned unchanged.
    """
    match = _OF_EPISODE.fullmatch(sentence)
    if match is None:
        return sentence
    stalled, bound_s, faulty, fault = match.groups()
    although = f"although only {faulty} had a fault ({_RELEASED_FAULTS.get(fault, fault)})"
    return f"{stalled} did not serve a write and a read within {float(bound_s):g} s, {although}"
