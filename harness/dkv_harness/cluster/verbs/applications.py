"""The subcommands that break the links between a user's application and the nodes."""

import uuid

from dkv_harness.cluster.access import applications
from dkv_harness.cluster.applications.faults import Fault, replaced_by
from dkv_harness.cluster.applications.messages import Change
from dkv_harness.cluster.cluster import Cluster
from dkv_harness.cluster.definitions.application_faults import ApplicationFault
from dkv_harness.cluster.selectors import asks_for_all
from dkv_harness.errors import Refused


def inject(cluster: Cluster, definition: ApplicationFault, *words: str) -> list[str]:
    """Inject a fault between an application and nodes, replacing earlier faults of the same kind on those links.

    ``words`` are the command's arguments. Return messages for the user.
    """
    run_dir = cluster.run_dir
    fault, nodes = choose(cluster, definition, *definition.read(words))
    ends_a_delay = definition.has_delay and not fault.delay_s
    with cluster.operator.changing_faults():
        members = [*applications.addresses(run_dir, fault.application)]
        replaced, remains = replaced_by(fault, applications.active(run_dir), members)
        change = Change(begin=remains if ends_a_delay else [*remains, fault], end=[old.id for old in replaced])
        with cluster.operator.acting("heal" if ends_a_delay else definition.verb, nodes):
            outcome = applications.change(run_dir, change)
    remaining = {old.id for old in remains}
    over = [old for old in outcome.ended if old.id not in remaining]
    return [fault.label, *applications.warnings_about(over, outcome.errors)]


def choose(
    cluster: Cluster, definition: ApplicationFault, application: str, selector: str, delay_s: float
) -> tuple[Fault, tuple[str, ...]]:
    """Build a fault between an application and the selected nodes, without injecting it.

    Return the fault and the names of the current members that it applies to. Raises HarnessError.
    """
    applications.check_name(application)
    known = applications.change(cluster.run_dir, Change()).applications
    if application not in known:
        others = f" (there are {', '.join(known)})" if known else ""
        raise Refused(
            f"no application is called {application}{others}, so nothing was done: start yours with the addresses "
            f"that `dkv-harness app {application}` prints"
        )
    survey = cluster.survey_for(selector)
    (chosen,) = cluster.choose_sides([selector], lambda _: True, survey, [survey.running])
    nodes = tuple(chosen)
    fault = Fault(uuid.uuid4().hex, definition.name, application, None if asks_for_all(selector) else nodes, delay_s)
    return fault, nodes
