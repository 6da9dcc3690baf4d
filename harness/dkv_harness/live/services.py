"""``ServiceSampler`` measures the CPU and the memory of the user's services for ``Monitor``."""

from dataclasses import replace
from typing import Any

from dkv_harness.cluster.access.observe import process_of, with_tree_usage
from dkv_harness.cluster.processes.tree_usage import TreeMeter
from dkv_harness.cluster.supervision.control import services_in
from dkv_harness.survey.survey import Member

SAMPLE_S = 1.0
"""The shortest time over which CPU use is measured. The kernel counts it in ticks of 10 ms."""


class ServiceSampler:
    """Keeps a meter for each running service, and its latest result."""

    def __init__(self) -> None:
        self._meters: dict[int, TreeMeter] = {}
        self._measured: dict[int | None, Member] = {}
        self._measured_s = 0.0

    def services(self, state: dict[str, Any], now_s: float) -> tuple[Member, ...]:
        """Return the services in the supervisor's ``state``, with their latest usage."""
        services = [*map(process_of, services_in(state))]
        if now_s - self._measured_s >= SAMPLE_S:
            self._measured_s = now_s
            self._meters = {each.pid: self._meters.get(each.pid) or TreeMeter() for each in services if each.pid}
            self._measured = {each.pid: with_tree_usage(each, self._meters) for each in services if each.pid}
        return tuple(replace(self._measured.get(each.pid, each), state=each.state) for each in services)
