"""The check "gossip converges": after all faults end, the nodes' gossip membership lists must be correct. No I/O.

Each member must list all members as alive, and must not list a departed node as alive. The final phase of an experiment
repeats the check until it passes.

A running node that reports no role, or reports that it was removed, is ignored. Its list is not checked, and the others
may list it with any status. The check "progress" and the run's assumptions report such a node instead.
"""

from collections.abc import Mapping, Sequence

from dkv_harness.history.records import Check, NodeSample, Validity, declare_check

NAME = declare_check("gossip converges", "within 75 s all running members see each other as alive")
ALIVE = "alive"
GONE = ("left", "failed")
OUTSIDERS = ("", "removed")
"""The values of a node's role that exclude it from the gossip check: "" (it does not answer) and "removed"."""
SHOWN_MAX = 3

Views = Mapping[str, Mapping[str, str]]
"""For each queried node, the gossip status (such as alive) in which it sees every member."""


def differences(samples: Sequence[NodeSample], views: Views) -> list[str]:
    """Describe each member that some node's gossip view shows in the wrong status.

    ``samples`` are the nodes' actual states, and must be from the same moment as ``views``.
    """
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
    """Return the result of the check "gossip converges". It fails if ``found`` is not empty.

    ``found`` describes the errors that remained in the nodes' gossip views ``after_s`` after all faults were healed.
    """
    if not found:
        return Check(name=NAME, validity=Validity.VALID, detail={"after_s": round(after_s, 1)})
    more = f" and {len(found) - SHOWN_MAX} more" if len(found) > SHOWN_MAX else ""
    sentence = f"{bound_s:g} s after everything was healed {', '.join(found[:SHOWN_MAX])}{more}"
    return Check(name=NAME, validity=Validity.INVALID, sentence=sentence, detail={"all": list(found)})
