"""Adds the elections that dkv's nodes have logged to the samples of their status. Pure.

The nodes are polled four times a second, and a run stops at a violation. So the polls show a new leader late, or miss
the very leader whose write the violation is about.
"""

import bisect
import re
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from dkv_harness.history.records import NodeSample
from dkv_harness.report.logs import Line
from dkv_harness.report.statistics import rounds

_LEADS = re.compile(r"\b(?P<leader>\S+) leads in term (?P<term>\d{1,18}) logger=dkv\.")


def with_logged_leaders(samples: Sequence[NodeSample], lines: Iterable[Line]) -> tuple[NodeSample, ...]:
    """Return the samples with one more round for each node that logged its own election before a poll saw it.

    That round is a copy of the one before it, in which only the new leader differs.
    """
    polls = rounds(samples)
    for line in lines:
        found = None if line.is_message else _LEADS.search(line.text)
        if found and found["leader"] == line.node:
            _add_election(polls, line.node, int(found["term"]), line.time_s)
    return tuple(sample for poll in polls for sample in poll)


def _add_election(polls: list[list[NodeSample]], node: str, term: int, time_s: float) -> None:
    place = bisect.bisect_right(polls, time_s, key=lambda poll: poll[-1].time_s)
    # A poll has the time of its end, so the next one may still have an answer from before the election.
    if place < len(polls) and any(each.role and _precedes(each, node, term) for each in polls[place]):
        time_s = polls[place][-1].time_s
        place += 1
    if place and any(_precedes(each, node, term) for each in polls[place - 1]):
        copies = [replace(each, time_s=time_s) for each in polls[place - 1]]
        elected = {"process": "running", "role": "leader", "term": term, "leader": node}
        polls.insert(place, [replace(each, **elected) if each.node == node else each for each in copies])


def _precedes(sample: NodeSample, node: str, term: int) -> bool:
    """Whether the sample shows ``node`` before it won ``term``."""
    return sample.node == node and (sample.term < term or (sample.term == term and sample.role == "candidate"))
