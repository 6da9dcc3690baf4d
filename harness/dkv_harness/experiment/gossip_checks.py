"""The check "gossip converges": after healing, every member is alive to all others, and a node that is gone to none.

The final phase asks it again and again. Pure. Each node's view counts by itself. A node that runs but has no role, or
was removed, is not asked and may be seen in any way: the check "progress" and the assumptions tell of it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dkv_harness.history.records import Check, NodeSample, Validity

NAME = "gossip converges"
ALIVE, GONE = "alive", ("left", "failed")
OUTSIDERS = ("", "removed")
"""Roles of nodes that are no members just now: they say nothing, or that they were let go."""
SHOWN_MAX = 3

Views = Mapping[str, Mapping[str, str]]
"""By the node that was asked: each member, and its status."""


def differences(samples: Sequence[NodeSample], views: Views) -> list[str]:
    """Where a view is not what it should be, in words. ``samples``: of the same moment."""
    running = {sample.node for sample in samples if sample.process != "dead"}
    present = [sample.node for sample in samples if sample.node in running and sample.role not in OUTSIDERS]
    found = []
    for seer in present:
        view = views.get(seer)
        if view is None:
            found.append(f"{seer} does not answer GET /nodes")
            continue
        found += [_missed(seer, name, view) for name in present if view.get(name) != ALIVE]
        ghosts = [name for name, status in view.items() if status not in GONE and name not in running]
        found += [f"{seer} sees {name}, which is gone, as {view[name]}" for name in ghosts]
    return found


def _missed(seer: str, name: str, view: Mapping[str, str]) -> str:
    return f"{seer} sees {name} as {view[name]}" if name in view else f"{seer} knows nothing of {name}"


def convergence(found: Sequence[str], after_s: float, bound_s: float) -> Check:
    """``found``: the last differences, ``after_s`` after everything was healed."""
    if not found:
        return Check(name=NAME, validity=Validity.VALID, detail={"after_s": round(after_s, 1)})
    more = f" and {len(found) - SHOWN_MAX} more" if len(found) > SHOWN_MAX else ""
    sentence = f"{bound_s:g} s after everything was healed {', '.join(found[:SHOWN_MAX])}{more}"
    return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, detail={"all": list(found)})
