"""``ServiceUsage`` reads the CPU time of the user's services, and counts the requests that they send to the nodes."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from dkv_harness.cluster.access import applications
from dkv_harness.cluster.applications.messages import Change
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.tree_usage import TreeMeter
from dkv_harness.cluster.supervision.control import services_in
from dkv_harness.errors import HarnessError
from dkv_harness.load.counters.resources import Quantity, Reading


class _Totals:
    """The CPU time of one process tree since its first reading."""

    def __init__(self) -> None:
        self._meter = TreeMeter()
        self.elapsed_s = self.cpu_s = self.busiest_cpu_s = 0.0

    def add(self, pids: Iterable[int]) -> None:
        if usage := self._meter.read(pids):
            self.elapsed_s += usage.elapsed_s
            self.cpu_s += usage.cpu_s
            self.busiest_cpu_s += usage.busiest_cpu_s


class ServiceUsage:
    """``answered`` returns how many of the test's requests have succeeded so far."""

    def __init__(self, run_dir: RunDir, answered: Callable[[], int]) -> None:
        self._run_dir = run_dir
        self._answered = answered
        self._of_services: dict[str, _Totals] = {}
        self._of_proxy = _Totals()

    def read(self, state: dict[str, Any], tree_of: Callable[[int], Iterable[int]]) -> Iterator[Reading]:
        """Yield the readings for the supervisor's ``state``. ``tree_of`` lists a process and its descendants."""
        pids = {facts["name"]: facts["pid"] for facts in services_in(state)}
        if not pids:
            return
        for name, pid in pids.items():
            totals = self._of_services.setdefault(name, _Totals())
            totals.add(tree_of(pid) if pid else ())
            yield Reading(Quantity.SERVICE_CPU, totals.cpu_s, totals.elapsed_s, peer=name)
            yield Reading(Quantity.SERVICE_PROCESS_CPU, totals.busiest_cpu_s, totals.elapsed_s, peer=name)
        self._of_proxy.add(filter(None, [state["proxy_pid"]]))
        yield Reading(Quantity.LINKS_CPU, self._of_proxy.cpu_s, self._of_proxy.elapsed_s)
        yield from self._read_requests(pids)

    def _read_requests(self, services: Mapping[str, object]) -> Iterator[Reading]:
        """Weigh the services' requests to the nodes by the test's requests, so that their mean is the ratio."""
        with suppress(HarnessError):
            of_links = applications.change(self._run_dir, Change()).answered
            yield Reading(Quantity.DKV_REQUESTS, sum(of_links.get(name, 0) for name in services), self._answered())
