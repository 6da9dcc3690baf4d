"""How the faults of applications' links combine, and how commands and events name them."""

import math

import pytest
from dkv_harness.cluster.applications.faults import Fault, LinkFaults, replaced_by
from dkv_harness.cluster.definitions.application_faults import APPLICATION_FAULTS, SLOW
from dkv_harness.errors import UsageError
from dkv_harness.experiment.event_list import check_names, parse_events
from dkv_harness.fixtures.application import Application

from tests.harness.subcommands import SUBCOMMANDS

MEMBERS = ("n1", "n2", "n3")


def fault(kind, nodes=None, application="web", **more):
    return Fault("id", f"app-{kind}", application, nodes, **more)


@pytest.mark.parametrize(
    ("kinds", "waited_s", "trips", "wait_s", "fired"),
    [
        ([], 0, 1, 0, []),
        (["slow"], 0.25, 1, 0.75, [True]),
        (["slow"], 2, 1, 0, [True]),
        (["slow", "slow"], 0, 2, 4, [True, True]),
        (["slow", "cut"], 9, 1, math.inf, [False, True]),
        (["lose-replies"], 0, 1, 0, [False]),
    ],
)
def test_the_delay_on_a_link_is_computed_from_all_of_its_active_faults(kinds, waited_s, trips, wait_s, fired):
    faults = [fault(kind, delay_s=float(kind == "slow")) for kind in kinds]
    assert LinkFaults(faults).wait_s(waited_s, trips) == wait_s
    assert [each.has_fired for each in faults] == fired


@pytest.mark.parametrize(
    ("old", "nodes", "is_replaced", "remains"),
    [
        (fault("slow"), None, True, []),
        (fault("slow", ("n1",)), None, True, []),
        (fault("slow"), ("n1",), True, [("n2", "n3")]),
        (fault("slow", ("n1", "n2")), ("n2", "n3"), True, [("n1",)]),
        (fault("slow", ("n1",)), ("n2",), False, []),
        (fault("slow", is_block=True), None, False, []),
        (fault("slow", application="other"), None, False, []),
        (fault("cut"), None, False, []),
    ],
)
def test_a_new_fault_command_replaces_earlier_commands_on_the_same_links(old, nodes, is_replaced, remains):
    replaced, left = replaced_by(fault("slow", nodes), [old], MEMBERS)
    assert (replaced, [each.nodes for each in left]) == ([old] * is_replaced, remains)


@pytest.mark.parametrize("definition", APPLICATION_FAULTS, ids=lambda definition: definition.name)
@pytest.mark.parametrize("selector", ["", "leader,n2"])
def test_each_application_fault_exists_as_a_command_an_event_and_a_method(definition, selector):
    words = ["n7-web", *selector.split(), *["50ms"] * (definition is SLOW)]
    assert definition.read(words) == ("n7-web", selector or "all", 0.05 * (definition is SLOW))
    assert SUBCOMMANDS[definition.name].make_context(definition.name, [*words])
    events = parse_events(" ".join([definition.name, *words]))
    check_names(events, [*MEMBERS])
    assert hasattr(Application, definition.name.removeprefix("app-").replace("-", "_"))


@pytest.mark.parametrize("text", ["app-cut", "app-cut web n9", "app-cut <b>", "app-cut web all all", "app-slow web"])
def test_invalid_application_fault_events_are_refused(text):
    with pytest.raises(ValueError, match="app-"):
        check_names(parse_events(text), [*MEMBERS])


def test_a_delay_that_is_too_long_is_refused_with_advice_to_use_app_cut():
    with pytest.raises(UsageError, match="use `app-cut`"):
        SLOW.read(["web", "61s"])
    with pytest.raises(UsageError, match="use `app-cut`"):
        SLOW.forms[0][-1].fits("61s")
