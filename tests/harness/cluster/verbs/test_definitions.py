"""Every interface has every definition, and the definitions keep what version 0.13 did."""

import random
import re
import shlex
from dataclasses import replace

import pytest
from dkv_harness.cluster.access.active_faults import settings_of
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.definitions import arguments
from dkv_harness.cluster.definitions.definition import Definition, Interface
from dkv_harness.cluster.definitions.simple_faults import LOSS, SIMPLE_FAULTS, Part, SimpleFault
from dkv_harness.cluster.verbs.commands import BY_NAME, DEFINITIONS, offered
from dkv_harness.errors import UsageError
from dkv_harness.experiment.event_list import parse_events
from dkv_harness.faults import catalog
from dkv_harness.faults.fault import ClusterShape
from dkv_harness.faults.kinds.slow import kind_of
from dkv_harness.fixtures.cluster import PytestCluster
from dkv_harness.interfaces import Shape

from tests.harness.subcommands import SUBCOMMANDS
from tests.paths import ROOT


def has(interface: Interface, definition: Definition) -> bool:
    """Whether the interface accepts the definition's name, with its example where it takes arguments."""
    name = definition.name
    try:
        match interface:
            case Interface.COMMAND:
                return bool(SUBCOMMANDS[name].make_context(name, shlex.split(definition.example)))
            case Interface.EVENT:
                return parse_events(f"{name} {definition.example}")[0].definition is definition
            case Interface.FIXTURE:
                is_of_whole_cluster = name in ("start", "stop")
                return not is_of_whole_cluster and hasattr(PytestCluster, name.replace("-", "_"))
            case Interface.CHAOS:
                return bool(catalog.chosen([name]))
    except KeyError, ValueError, UsageError:
        return False


@pytest.mark.parametrize("definition", DEFINITIONS, ids=lambda definition: definition.name)
def test_every_command_is_available_in_every_interface_unless_a_reason_is_given(definition: Definition) -> None:
    lacking = {interface for interface in Interface if not has(interface, definition)}
    assert lacking == {interface for interface, reason in definition.absent.items() if reason}


@pytest.mark.parametrize("definition", DEFINITIONS, ids=lambda definition: definition.name)
def test_the_reference_manual_has_a_table_row_for_each_command(definition: Definition) -> None:
    manual = (ROOT / "harness/docs/testbed-reference.md").read_text()
    rows = [row for row in manual.splitlines() if row.startswith("|")]
    (row,) = [row for row in rows if re.search(rf"`{definition.name}[ `]", row.split("|")[1])]
    if Interface.FIXTURE not in definition.absent and definition.name != "move":
        assert f"`{definition.name.replace('-', '_')}(" in row


@pytest.mark.parametrize("fault", SIMPLE_FAULTS, ids=lambda fault: fault.name)
def test_each_simple_fault_is_shown_under_its_name(fault: SimpleFault) -> None:
    if fault.part is Part.LINK:
        broken = Broken(shapes={("n1", "n2"): Shape(**{fault.field: fault.example_value})})
    else:
        broken = Broken(settings={fault.key: {"n1": fault.example_value}})
    (sentence,) = broken.sentences()
    assert sentence.endswith(f" ({fault.name})")
    assert "n1" in sentence


def test_an_unknown_fault_reported_by_a_node_is_still_shown() -> None:
    states = {"n1": {"disk": {"made_up": True, "full": False}, "clock": {"made_up": {"rate": 2.0, "offset_s": 7.0}}}}
    assert Broken(settings=settings_of(states, {})).sentences() == [
        "n1 has disk.made_up = True",
        "n1 has made_up.rate = 2.0",
    ]


def test_a_new_simple_fault_automatically_becomes_a_chaos_fault_kind() -> None:
    kind = kind_of(replace(LOSS, name="lossy-link"))()
    assert (kind.name, kind.needs) == ("lossy-link", {LOSS.needs})
    assert kind.draw(random.Random(1), ClusterShape(3)).parameters == {"shape": {"loss": 0.2}}


@pytest.mark.parametrize(
    ("name", "parameters"),
    [("slow-link", {"shape": {"delay_s": 0.1}}), ("slow-disk", {"fsync_delay_s": 0.2}), ("slow-cpu", {"share": 0.1})],
)
def test_the_slowdown_faults_get_the_same_random_parameters_as_in_the_released_version(
    name: str, parameters: dict[str, object]
) -> None:
    draft = catalog.KINDS[name].draw(random.Random(1), ClusterShape(3))
    assert (draft.duration_s, draft.targets, draft.parameters) == (3.672, ("leader",), parameters)


def test_older_command_names_remain_aliases_of_the_new_names() -> None:
    for alias, name in {"cut": "one-way", "slow": "slow-link", "throttle": "slow-cpu"}.items():
        assert SUBCOMMANDS[alias] is SUBCOMMANDS[name]
        assert BY_NAME[alias] is BY_NAME[name]
        assert BY_NAME[name].verb == alias


def test_commands_are_correctly_marked_as_changing_the_leader_or_as_clickable() -> None:
    commands = offered(Interface.COMMAND)
    deposing = {"kill", "pause", "isolate", "partition", "cut", "stop", "restart", "roll", "leave", "remove"}
    assert {each.verb for each in commands if each.deposes} == deposing
    on_one_node = dict.fromkeys(("kill", "stop", "start", "pause", "resume", "isolate", "transfer"), (1,))
    on_one_node |= dict.fromkeys(("restart", "leave", "remove"), (1,))
    others = {"cut": (2,), "heal": (0, 2), "add": (0,)}
    assert {each.verb: each.clicks for each in commands if each.clicks} == on_one_node | others


@pytest.mark.parametrize(
    ("quantity", "text", "value"),
    [
        (arguments.PROBABILITY, "0%", 0),
        (arguments.PROBABILITY, "0.5%", 0.005),
        (arguments.PROBABILITY, "100%", 1),
        (arguments.RATE, "100kB/s", 100_000),
        (arguments.RATE, "1.5MiB", 1.5 * 2**20),
        (arguments.RATE, "8mbit", 1_000_000),
        (arguments.RATE, "unlimited", 0),
        (arguments.JUMP, "500ms", 0.5),
        (arguments.WALL_JUMP, "+30s", 30),
        (arguments.WALL_JUMP, "-1h30m", -5400),
    ],
)
def test_quantities_with_units_are_parsed_to_their_values(
    quantity: arguments.Quantity, text: str, value: float
) -> None:
    assert quantity.parse(text) == pytest.approx(value)


@pytest.mark.parametrize(
    ("quantity", "texts"),
    [
        (arguments.PROBABILITY, ["", "20", "0.2", "101%", "-1%", "nan%"]),
        (arguments.RATE, ["", "100", "1Mb/s", "0kB/s", "1bit", "1001GB/s", "-1kB/s"]),
        (arguments.JUMP, ["", "5", "0s", "-5s", "25h"]),
        (arguments.WALL_JUMP, ["", "-", "5", "0s", "--5s", "300000h"]),
    ],
)
def test_an_invalid_quantity_is_a_usage_error(quantity: arguments.Quantity, texts: list[str]) -> None:
    for text in texts:
        with pytest.raises(UsageError, match="is not a"):
            quantity.parse(text)


@pytest.mark.parametrize("words", ["n1 -1h -o json", "-o json n1 -1h", "n1 -o json -- -1h"])
def test_a_negative_clock_jump_is_parsed_as_an_argument_not_an_option(words: str) -> None:
    given = SUBCOMMANDS["wall-jump"].make_context("wall-jump", words.split()).params
    assert {"n1", "-1h", "json"} <= {*given.values()}
