"""Plans of load tests, and the record of a restart to judge by them."""

from dkv_harness.experiment.event_list import Event
from dkv_harness.load.counters.requirement import parse_requirement
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.failures import Disturbances
from dkv_harness.load.verdict.judging import Happened
from dkv_harness.results.event_result import EventWindow

RESTART = Happened([EventWindow("quiet", 1, 1, 4.75), EventWindow("restart n1", 4.75, 5, 11)], Disturbances(4.75, [6]))


def plan_of(required: str = "", events: str = "none") -> Plan:
    return Plan(terms=parse_requirement(required) if required else (), events=(Event("add"),) * (events == "listed"))
