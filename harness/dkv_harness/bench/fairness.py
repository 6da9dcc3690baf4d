"""Rules that make different systems' benchmark results comparable, for ``run`` and ``sharding``. No I/O.

Each system is tried briefly with several numbers of connections, and is then measured with the number that was fastest.
A period of load counts only if the servers' request counter agrees with the load generator's count.
"""

from collections.abc import Iterable, Mapping, Sequence

HOPELESS = 0.4
"""The search for a system's best number of connections stops when a trial falls below this fraction of the best.

Noise cannot explain such a large drop in throughput.
"""
STRAY_REPLIES_MAX = 16
"""How many more replies the servers may count than the load generator.

The extra replies are those to the test requests before the load, and to the reads of the servers' counter.
"""


def candidates(in_flight: int, counts: Iterable[int], nodes: int) -> tuple[int, ...]:
    """Return the total numbers of connections to try, in descending order.

    ``counts`` are numbers per node, and ``nodes`` is how many nodes get load. No result exceeds ``in_flight``.
    """
    return tuple(sorted({min(in_flight, count * nodes) for count in counts}, reverse=True))


def is_past_best(rates_per_s: Mapping[int, float]) -> bool:
    """Whether to stop trying ever fewer connections, because the last trial was far slower than the best one.

    ``rates_per_s`` maps the numbers of connections tried so far to their throughputs. A further trial could be
    expensive. If a server handles each connection's requests one by one, it needs seconds to answer those that are in
    flight when the trial ends.
    """
    return rates_per_s[min(rates_per_s)] < HOPELESS * max(rates_per_s.values())


def best(rates_per_s: Mapping[int, float]) -> int:
    """Return the number of connections with the highest throughput, or the smallest such number if there is a tie."""
    return max(sorted(rates_per_s), key=rates_per_s.__getitem__)


def disagreement(served: int, replies: int, unsure: int, *, may_relay: bool = False) -> str:
    """Return a message if the servers' count of replies contradicts the generator's, else "".

    ``served`` is the servers' count, and ``replies`` the generator's. The servers may have counted up to ``unsure``
    more, for requests that failed or were in flight at the end. With ``may_relay`` they may count each request twice,
    since one server can relay it to another.
    """
    if replies <= served <= (2 if may_relay else 1) * (replies + unsure + STRAY_REPLIES_MAX):
        return ""
    return f"the generator counted {replies:,} replies and the servers {served:,}"


def counter(metrics: str, name: str, labels: Sequence[str], without: Sequence[str] = ()) -> int | None:
    """Sum a counter's series on a page in Prometheus's text format; None if the page has no such counter.

    A series counts if it has all ``labels`` and none of ``without``, each written as ``code="200"``.
    """
    if f"# TYPE {name} " not in metrics:
        return None
    series = (line for line in metrics.splitlines() if line.startswith((f"{name}{{", f"{name} ")))
    chosen = (line for line in series if all(map(line.count, labels)) and not any(map(line.count, without)))
    return sum(int(float(line.rpartition(" ")[2])) for line in chosen)
