"""Formats a test's resource profile and the diagnosed cause of its latency, for the terminal and the report. Pure."""

from dkv_harness.load.verdict.screen import Line, Rank, lines
from dkv_harness.results import causes, stalls_by_name, wording
from dkv_harness.results.causes import Limiter, NodeProfile, Profile
from dkv_harness.results.record import Result


def terminal_lines(result: Result) -> list[Line]:
    """Return the terminal lines on the diagnosed cause of a test's latency.

    The first names the cause. The second says what could not be measured, or else describes the busiest node. A third
    may have a warning.
    """
    profile = result.profile
    if (
        not (profile.nodes or profile.unseen)
        and result.diagnosis.cause is Limiter.UNCLEAR
        and not result.diagnosis.event
    ):
        return []
    found = lines(Rank.FIGURES, cause(result))
    if profile.unseen:
        found += lines(Rank.FIGURES, unseen(profile))
    elif profile.nodes:
        name, node = causes.busiest_node(profile.nodes)
        cells = _cells(node)
        if not stalls_by_name.are_worth_showing(result.names):  # dkv's key-value users keep the shorter summary.
            del cells["memory"]
        known = [f"{title} {text}" for title, text in cells.items() if text != wording.NOTHING]
        found += lines(Rank.NODES, f"busiest node {name}: {', '.join(known)}")
    return found + lines(Rank.FIGURES, *service_lines(result))


def service_lines(result: Result) -> list[str]:
    """Return a line with the services' CPU use and their requests to dkv, or none for a test without services."""
    parts = [f"{name} used {service.cpu:.0%} of a core" for name, service in result.profile.services.items()]
    if result.dkv_requests is not None:
        parts.append(wording.dkv_requests(result.dkv_requests))
    return [f"services: {'; '.join(parts)}"] if parts else []


def cause(result: Result) -> str:
    """Return the line ``cause``. It names a measured cause, or else the event that is to blame, if there is one."""
    diagnosis = result.diagnosis
    if diagnosis.cause is not Limiter.UNCLEAR:
        return f"cause: {diagnosis.cause}; {diagnosis.sentence}"
    if diagnosis.event:
        reason = "the longest stall" if diagnosis.has_longest_stall else "the most slow requests"
        return f"cause: the event {diagnosis.event}, which had {reason}"
    return f"cause: {diagnosis.cause}"


def unseen(profile: Profile) -> str:
    return f"not seen: {'; '.join(profile.unseen)}"


def tails(result: Result) -> dict[str, dict[str, str]]:
    """Return two table columns, the p99 latency of reads and of writes, each with a value for each node.

    A column without any value is left out.
    """
    columns: dict[str, dict[str, str]] = {}
    for name, node in result.nodes.items():
        for title, requests in (("read p99", node.reads), ("write p99", node.writes)):
            if requests.succeeded:
                columns.setdefault(title, {})[name] = _time(requests.percentile_ms(99))
    return dict(sorted(columns.items()))


def latency_table(result: Result) -> list[list[str]]:
    """Return the headings, and a row with the latency of each node that has answered."""
    rows = [["answered by", "reads", "read p50", "read p99", "writes", "write p50", "write p99"]]
    for name, node in result.nodes.items():
        row = [name]
        for requests in (node.reads, node.writes):
            row += [f"{requests.succeeded:,}", _time(requests.percentile_ms(50)), _time(requests.percentile_ms(99))]
        rows.append(row)
    return rows


def node_table(profile: Profile) -> list[list[str]]:
    """Return the headings, and a row for each node."""
    rows = [[name, *_cells(node).values()] for name, node in profile.nodes.items()]
    return [["node", *_cells(NodeProfile())], *rows]


def machine_lines(profile: Profile) -> list[str]:
    """Return lines on resource usage: one for each container with a CPU quota, one for Locust, and one for Locust's
    machine.
    """
    quotas = {name: (node.quota, node.quota_throttled) for name, node in profile.nodes.items()}
    quotas["Locust"] = profile.locust_quota, profile.locust_quota_throttled
    return [
        *(
            f"The container of {name}: CPU quota {quota:g} cores, throttled {_share(throttled)}"
            for name, (quota, throttled) in quotas.items()
            if quota
        ),
        f"Locust: CPU {_share(profile.locust_cpu)}, core wait {_share(profile.locust_core_wait)}, "
        f"event loop blocked {_share(profile.locust_blocked)}, requests late by {_time(profile.locust_late_ms)}",
        f"All cores of its machine: busy {_share(profile.machine_busy)}, "
        f"other programs {_share(profile.other_programs)}, stolen by the hypervisor {_share(profile.stolen)}",
    ]


def _cells(node: NodeProfile) -> dict[str, str]:
    return {
        "CPU": _share(node.cpu),
        "memory": wording.NOTHING if node.memory_bytes is None else f"{node.memory_bytes / 2**20:,.0f} MiB",
        "core wait": _share(node.core_wait),
        "throttled": _share(node.throttled),
        "fsync": _time(node.fsync_ms),
        "commit": _time(node.commit_ms),
        "round trip": _time(node.round_trip_ms),
        "loop lag": _time(node.loop_lag_ms),
    }


def _share(share: float | None) -> str:
    return wording.NOTHING if share is None else f"{share:.0%}"


def _time(time_ms: float | None) -> str:
    return wording.NOTHING if time_ms is None else wording.duration(time_ms)
