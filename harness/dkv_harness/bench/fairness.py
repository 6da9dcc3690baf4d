"""These rules make the loads of different systems comparable: ``run`` and ``sharding`` apply them. Pure.

They say which numbers of connections a system tries, which of them it gets, and whether a block is believed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

HOPELESS = 0.4
"""The share of the best rate below which trials end. It is far below what the noise of a short block explains."""
STRAY_REPLIES_MAX = 16
"""What a server may count beside the load: the requests that were tried before it, and the questions for its count."""


def candidates(in_flight: int, counts: Iterable[int], nodes: int) -> tuple[int, ...]:
    """The numbers of connections to try, the greatest first. ``counts`` are for each loaded node."""
    return tuple(sorted({min(in_flight, count * nodes) for count in counts}, reverse=True))


def is_past_best(rates_per_s: Mapping[int, float]) -> bool:
    """Whether the trials can end, because the last number of connections was already far too small.

    A server that takes a connection's requests one by one would need seconds to answer a trial's last window.
    """
    return rates_per_s[min(rates_per_s)] < HOPELESS * max(rates_per_s.values())


def best(rates_per_s: Mapping[int, float]) -> int:
    """The number of connections with the highest rate; of equals, the smallest."""
    return max(sorted(rates_per_s), key=rates_per_s.__getitem__)


def disagreement(served: int, replies: int, unsure: int, *, may_relay: bool = False) -> str:
    """Why a block does not count, or "".

    The servers say that they ``served`` so many, and the generator has seen ``replies``. Of ``unsure`` more it cannot
    know, because they failed or were in flight at the end. A request that one server relays to another is counted by
    both.
    """
    if replies <= served <= (2 if may_relay else 1) * (replies + unsure + STRAY_REPLIES_MAX):
        return ""
    return f"the generator counted {replies:,} replies and the servers {served:,}"


def counter(metrics: str, name: str, labels: Sequence[str], without: Sequence[str] = ()) -> int | None:
    """The sum of a counter's series in Prometheus's text format; None if the page has no such counter.

    A series counts if it has all ``labels`` and none of ``without``, each written as ``code="200"``.
    """
    if f"# TYPE {name} " not in metrics:
        return None
    series = (line for line in metrics.splitlines() if line.startswith((f"{name}{{", f"{name} ")))
    chosen = (line for line in series if all(map(line.count, labels)) and not any(map(line.count, without)))
    return sum(int(float(line.rpartition(" ")[2])) for line in chosen)
