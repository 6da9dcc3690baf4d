"""Manages the proxy through which users' applications connect to the nodes, and the faults on those connections.

Each function sends requests to the supervisor (the nodes' parent process), and may raise HarnessError.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from dkv.notation import quoted
from dkv_harness.cluster.applications import messages
from dkv_harness.cluster.applications.faults import Fault
from dkv_harness.cluster.applications.messages import Change, Outcome
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.definitions.arguments import APPLICATION
from dkv_harness.cluster.supervision.control import ANSWER_S, ask
from dkv_harness.errors import Refused, UsageError


def addresses(run_dir: RunDir, name: str) -> dict[str, str]:
    """Return, by node name, the proxy addresses through which the application ``name`` reaches the members.

    The addresses are created at the first call, and stay valid until ``dkv-harness down``.
    """
    check_name(name)
    return change(run_dir, Change(name)).addresses


def nodes_by_link(run_dir: RunDir) -> dict[str, str]:
    """Map each proxy address that any application uses to the name of the node behind it."""
    names = change(run_dir, Change()).applications
    return {link: node for name in names for node, link in addresses(run_dir, name).items()}


def check_name(name: str) -> None:
    if not APPLICATION.fits(name):
        raise UsageError(
            f"{quoted(name)} cannot be an application's name: use up to 40 letters, digits, - and _, a letter first"
        )


def change(run_dir: RunDir, wanted: Change) -> Outcome:
    reply = ask(run_dir, "applications", ANSWER_S + messages.ANSWER_S, change=msgspec.to_builtins(wanted))
    outcome = msgspec.convert(reply, Outcome)
    if outcome.refusal:
        raise Refused(outcome.refusal)
    return outcome


def faults_in(state: Mapping[str, Any]) -> list[Fault]:
    """Return the active faults between applications and nodes, as listed in the supervisor's ``state``.

    Their ``has_fired`` flag may be out of date. ``active`` returns current values.
    """
    return msgspec.convert(state["application_faults"], list[Fault])


def active(run_dir: RunDir) -> list[Fault]:
    """Return the active faults between applications and nodes, with their current state from the proxy.

    The proxy is not asked if the supervisor lists no such faults.
    """
    return change(run_dir, Change()).active if faults_in(ask(run_dir, "state")) else []


def set_faults(run_dir: RunDir, wanted: Sequence[Fault]) -> Outcome:
    """Make ``wanted`` the only active faults between applications and nodes: begin the missing ones, end the rest."""
    present = active(run_dir)
    kept = {_identity(fault) for fault in wanted} & {_identity(fault) for fault in present}
    begin = [fault for fault in wanted if _identity(fault) not in kept and not fault.is_lost]
    end = [fault.id for fault in present if _identity(fault) not in kept]
    return change(run_dir, Change(begin=begin, end=end)) if begin or end else Outcome()


def _identity(fault: Fault) -> object:
    return fault.id, fault.nodes  # A later command may have taken over some of its nodes.


def warnings_about(ended: Iterable[Fault], errors: Iterable[str] = ()) -> list[str]:
    """Return a warning for each fault in ``ended`` that may have had no effect, and for each of ``errors``.

    A fault gets a warning if it never affected any traffic, or if it ended early because the proxy process exited.
    """
    texts = []
    for fault in ended:
        if fault.is_lost:
            texts.append(was_lost(fault))
        elif not fault.has_fired:
            texts.append(did_not_fire(fault))
    return [f"WARNING: {text}" for text in (*texts, *errors)]


def was_lost(fault: Fault) -> str:
    return (
        f"{fault.kind} WAS LOST: the applications' proxy has ended, and the addresses of {fault.application} with it. "
        f"See the cluster's supervisor.log. `dkv-harness app {fault.application}` prints new ones"
    )


def did_not_fire(fault: Fault) -> str:
    return (
        f"{fault.kind} DID NOT FIRE ({fault.label}): it met no traffic, so it tested nothing. Check that "
        f"{fault.application} uses only its own addresses, and that it calls these nodes while the fault lasts"
    )
