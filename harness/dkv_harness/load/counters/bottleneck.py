"""Determines what limited the throughput of a load test. Pure.

A measured throughput is easily mistaken for the cluster's limit. But the load generator may have been too slow, or may
have lacked a CPU core. And without ``--dkv-rate``, the throughput mostly follows from the number of users and their
pauses.
"""

from collections.abc import Mapping
from typing import NamedTuple

from dkv.notation import counted
from dkv_harness.load.clients import missing_credentials
from dkv_harness.load.counters.window import LIGHT, Window
from dkv_harness.results.causes import (
    CORE_WAIT_SHARE_MIN,
    GENERATOR_SHARE_MAX,
    MACHINE_SHARE_MAX,
    Diagnosis,
    Limiter,
    ServiceProfile,
)
from dkv_harness.results.diagnosis.cpu import saturated_node, throttled_node

WAITING_SHARE_MIN = 0.5
IN_FLIGHT_MIN = 8
"""Thresholds for reporting the system under test as the bottleneck.

The users must wait for it for at least WAITING_SHARE_MIN of their time, with at least IN_FLIGHT_MIN requests in flight.
Fewer requests do not keep a cluster busy, however long each takes.
"""
BACKLOG_S_MIN = 0.05
SLOWDOWN_MIN = 2
"""The thresholds for deciding that requests are queueing up in the cluster (a backlog).

The time that the cluster would need for all requests in flight must be at least BACKLOG_S_MIN, and at least
SLOWDOWN_MIN times its usual latency. A step of ``--dkv-find-limit`` starts with too few users to exceed that. So a
burst of requests from a load generator that fell behind is not mistaken for a backlog.
"""
COMMIT_SHARE_MIN = 0.4
"""If one commit takes this share of a service's mean latency, the cluster is its bottleneck.

A write also waits for the commit before its own, so its latency is up to twice that of a commit.
"""
CLUSTER = "the cluster"
SERVICE = "the service"
LIMIT_CPU = "give the nodes less CPU with `dkv-harness up --cpu`"


class LoadedApplication(NamedTuple):
    """The application that gets a test's requests. ``services`` are its processes that the testbed runs, if any."""

    services: Mapping[str, ServiceProfile]

    @property
    def title(self) -> str:
        return SERVICE if self.services else "the application"

    @property
    def usage(self) -> str:
        return ", ".join(f"{name} used {each.cpu:.0%} of a core" for name, each in self.services.items())


class Cores(NamedTuple):
    """CPU usage during one measurement window. Each value is a fraction of the window's duration.

    ``running`` is the fraction in which a load generator process ran, and ``waiting`` the fraction in which it waited
    for a free core. ``machine`` is how busy its whole machine was.
    """

    running: float = 0.0
    waiting: float = 0.0
    machine: float = 0.0

    @classmethod
    def of(cls, window: Window) -> Cores:
        """Return the CPU usage of the busiest load generator process during the measurement ``window``."""
        times_s = window.cpu_s, window.core_wait_s, window.machine_busy_s
        shares = (cls(*(min(1, each.get(name, 0) / window.seconds) for each in times_s)) for name in window.cpu_s)
        return max(shares, key=lambda each: each.running + each.waiting, default=cls())

    @property
    def is_generator_busy(self) -> bool:
        """Whether the load generator was almost never idle.

        Time spent waiting for a core counts too, because the CPU time of a starved process is low although it is busy.
        """
        return self.running + self.waiting > GENERATOR_SHARE_MAX

    @property
    def is_machine_full(self) -> bool:
        """Whether the machine was so busy that the load generator had to wait for a core, so more cores would help.

        More cores do not help a generator that already uses a whole core.
        """
        is_starved = self.waiting > CORE_WAIT_SHARE_MIN and self.running <= GENERATOR_SHARE_MAX
        return is_starved and self.machine > MACHINE_SHARE_MAX

    def cause(self) -> str:
        """Describe the bottleneck: the machine if all its cores were busy, and otherwise the load generator."""
        took = f"took {self.running:.0%} of a core"
        if self.waiting > CORE_WAIT_SHARE_MIN:
            took += f" and waited for one {self.waiting:.0%} of the time"
        if self.is_machine_full:
            return f"the machine, whose cores were {self.machine:.0%} busy: Locust {took}"
        return f"the load generator, which {took}"


def of_step(window: Window, usual_s: float, diagnosis: Diagnosis, application: LoadedApplication | None = None) -> str:
    """Return a text that names the bottleneck of a step of ``--dkv-find-limit`` that was too slow.

    ``usual_s`` is the cluster's latency at a low request rate, or 0 if that is unknown. Requests that were sent late
    normally point to the load generator. But if requests are queueing up in the cluster, all users are blocked waiting
    for it, so the load generator is not blamed for the lateness.

    The line ``cause`` shows the step's ``diagnosis``. So a shortage of CPU that it has measured decides here too.
    """
    cores = Cores.of(window)
    p99_ms = window.latencies.percentile_ms(99) or 0
    has_backlog = _has_backlog(window, usual_s)
    or_less_cpu = "" if application else f", or {LIMIT_CPU}"  # An application needs the nodes at their full speed.
    advice = f"use --processes, on cores that the nodes do not need{or_less_cpu}"
    if diagnosis.cause is Limiter.SERVICE_CPU:
        return f"{SERVICE}: {diagnosis.sentence}"
    if diagnosis.cause is Limiter.LOAD_GENERATOR:
        return f"the load generator: {diagnosis.sentence}; {advice}"
    if diagnosis.cause is Limiter.OTHER_PROGRAMS:
        return f"the machine: {diagnosis.sentence}; free some cores{or_less_cpu}"
    if diagnosis.cause is Limiter.NODE_CPU and (node := saturated_node(window.nodes) or throttled_node(window.nodes)):
        return f"{CLUSTER}: {node.sentence}"
    if window.counts["queued"] > window.late_micros.total() and not (has_backlog or cores.is_generator_busy):
        if window.counts[LIGHT]:
            return "the connections' number: most requests waited for a connection; use --processes"
        return "the users' number: most requests waited for a user; raise fixed_count or use --processes"
    if cores.is_machine_full:
        of_services = f", {application.usage}" if application and application.services else ""
        return f"{cores.cause()}{of_services}; free some cores{or_less_cpu}"
    if cores.is_generator_busy:
        return f"{cores.cause()}; {advice}"
    if window.late_p99_ms > p99_ms / 2 > 0 and not has_backlog:
        return f"the load generator, whose lateness was over half of the p99; {advice}"
    if application and application.services:
        commit_ms = max((node.commit_ms or 0 for node in window.nodes.values()), default=0)
        mean_ms = window.latencies.mean_ms() or 0
        if diagnosis.cause in (Limiter.DISK, Limiter.NETWORK):
            return f"{CLUSTER}: {diagnosis.sentence}; {application.usage}"
        if commit_ms > COMMIT_SHARE_MIN * mean_ms > 0:
            return f"{CLUSTER}: a commit took {commit_ms:.0f} ms, and a request {mean_ms:.0f} ms; {application.usage}"
        guess = "it may lack workers, or wait for dkv or for a core"
        return f"{SERVICE}: it answered too slowly, and {application.usage}; {guess}"
    idle = 1 - cores.running - cores.waiting
    return f"{application.title if application else CLUSTER}: Locust was idle {idle:.0%} of the time"


def backlog_s(usual_s: float) -> float:
    """Return the latency above which requests are considered to be queueing up in the cluster.

    ``usual_s`` is the cluster's latency at a low request rate.
    """
    return max(BACKLOG_S_MIN, SLOWDOWN_MIN * usual_s)


def _has_backlog(window: Window, usual_s: float) -> bool:
    return window.latencies.open_count() >= max(IN_FLIGHT_MIN, window.rate_per_s * backlog_s(usual_s))


def line(
    window: Window,
    users: int,
    waited_s: float,
    *,
    has_our_users: bool,
    may_pause: bool = True,
    diagnosis: Diagnosis | None = None,
) -> str:
    """Return the output line "limited by …", which names the bottleneck during a measurement window.

    ``waited_s`` is the sum of the latencies of all requests, including failed ones. If the users never pause between
    requests and still spend little time waiting for replies, they must be waiting for the CPU. The load generator is
    then the bottleneck.

    The line suggests ``--dkv-find-limit`` only if ``has_our_users`` is true, because not all other user classes can
    send at a fixed rate.
    """
    in_flight = waited_s / window.seconds
    waiting = min(1.0, waited_s / window.user_s)
    system = "cluster" if has_our_users else "application"
    succeeded = window.latencies.successes()
    failed = window.latencies.failure_count()
    if failed > succeeded or (not succeeded and waiting >= WAITING_SHARE_MIN):
        told = f"{failed:,} of {counted(failed + succeeded, 'request')} failed" if failed else "no request was answered"
        if window.counts[missing_credentials.COUNT] > failed / 2:
            system = "users' missing credentials"
        return f"limited by the {system}: {told}, so the rate says nothing about its speed"
    advice = "--dkv-find-limit finds the highest throughput" if has_our_users else "-u sets the number of users"
    cores = Cores.of(window)
    is_generator_behind = cores.is_generator_busy or (waiting < WAITING_SHARE_MIN and not may_pause)
    if diagnosis and diagnosis.cause is Limiter.SERVICE_CPU:
        cause = f"{SERVICE}: {diagnosis.sentence}"
    elif cores.is_machine_full and (
        is_generator_behind or (waiting >= WAITING_SHARE_MIN and in_flight >= IN_FLIGHT_MIN)
    ):
        cause = cores.cause()
    elif is_generator_behind:
        cause = cores.cause()
        advice = f"with --processes, {advice}" if has_our_users else "--processes gives it more cores"
    elif waiting < WAITING_SHARE_MIN:
        cause = f"the users' number and pauses: {counted(users, 'user')}, waiting for answers {waiting:.0%} of the time"
    elif in_flight < IN_FLIGHT_MIN:
        cause = f"the users' number: {counted(users, 'user')}, with one request at a time each"
    else:
        cause = f"the {system}: {counted(users, 'user')}, waiting for answers {waiting:.0%} of the time"
    return f"limited by {cause}; {advice}"
