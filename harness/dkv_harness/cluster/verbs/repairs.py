"""Tells which commands end which faults, from the ``ended_by`` of their definitions. Pure.

A *repair* does nothing but end a fault: ``start``, ``resume``, ``heal``, ``up``, or a fault with its harmless value, as
in ``slow-disk all 0ms``. ``restart``, ``roll``, ``kill`` and ``stop`` may end a fault too, but disturb the cluster
themselves.

A command is a text such as ``kill leader``, or the title of a row such as ``kill n1, by hand``.
"""

from functools import lru_cache

from dkv_harness.cluster.acts import DOWN, UP
from dkv_harness.cluster.definitions.application_faults import ApplicationFault
from dkv_harness.cluster.definitions.simple_faults import SimpleFault
from dkv_harness.cluster.operator import DISK_VERBS
from dkv_harness.cluster.verbs.commands import BY_NAME, DEFINITIONS, HEAL
from dkv_harness.errors import UsageError

ENDED_BY = {
    **dict.fromkeys(DISK_VERBS.values(), (HEAL.verb,)),
    **{each.verb: each.ended_by for each in DEFINITIONS if each.ended_by},
    DOWN: (UP,),
}
"""The verbs that end each fault, its repair first."""
_REPAIRS = {verbs[0] for verbs in ENDED_BY.values()}


def verb_of(command: str) -> str:
    """Return the name under which the log of actions records a command."""
    first = _words(command)[0]
    return BY_NAME[first].verb if first in BY_NAME else first


@lru_cache(maxsize=1024)  # It is asked for each failed request.
def is_repair(command: str) -> bool:
    return verb_of(command) in _REPAIRS or _has_harmless_value(command)


def is_fault(command: str) -> bool:
    """Whether the command begins a fault that lasts until another command ends it."""
    return verb_of(command) in ENDED_BY and not is_repair(command)


def ends(command: str, fault: str) -> bool:
    """Whether ``command`` ends ``fault``, provided that it selects that fault's nodes."""
    if not is_fault(fault):
        return False
    if verb_of(command) == verb_of(fault):
        return is_repair(command)
    return verb_of(command) in (*ENDED_BY[verb_of(fault)], UP)


def _has_harmless_value(command: str) -> bool:
    name, *words = _words(command)
    definition = BY_NAME.get(name)
    try:
        if isinstance(definition, SimpleFault) and definition.quantity:
            return definition.read(words)[1] == definition.quantity.harmless
        return isinstance(definition, ApplicationFault) and definition.has_delay and not definition.read(words)[2]
    except UsageError, ValueError, IndexError:  # A command by hand may be recorded with other arguments.
        return False


def _words(command: str) -> list[str]:
    return command.partition(", ")[0].split() or [""]
