"""The reply of ``GET /v1/top``, and how the samples of several nodes add up to it. Pure."""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Final

import msgspec

PATH: Final = "/v1/top"

TIME_S: Final = 2.0
TIME_S_MIN: Final = 0.1
TIME_S_MAX: Final = 60.0
"""The longest sample. Sampling costs a node time, and goes on to its end even if nobody waits for it any more."""

ANSWER_S: Final = 1.5
"""How long after the end of a sample a node may take to hand it over. It is then named as missing."""

ROWS_MAX: Final = 200
"""The most rows in each table of a reply. That is more than a screen shows, and keeps a reply below 1 MB."""

HOLDERS_MAX: Final = 20
"""How many further clients are listed for their connections and watches alone. One that leaks them may send nothing."""


class RequestRates(msgspec.Struct, kw_only=True):
    """Requests per second, with those among them that read, write or fail, and the bytes of their bodies and replies.

    A missing key, a failed condition, a held lock and the end of a wait are answers, and not errors.
    """

    requests_per_s: float = 0.0
    reads_per_s: float = 0.0
    writes_per_s: float = 0.0
    errors_per_s: float = 0.0
    bytes_per_s: float = 0.0


class NamedRates(RequestRates, kw_only=True):
    """The load of one command, key or folder. Each key of a batch or transaction counts as a request."""

    name: str


class ClientRates(NamedRates, kw_only=True):
    """The load of one client, with its open connections and watches at the end of the sample.

    ``name`` is its ``User-Agent``, and ``token`` the name of its access token. Either may be empty.
    """

    token: str
    address: str
    connections: int = 0
    watches: int = 0


class MissingNode(msgspec.Struct):
    """A member whose clients are not in the sample."""

    node: str
    reason: str


class TopSample(msgspec.Struct, kw_only=True):
    """The load that clients have put on ``nodes`` during ``time_s`` seconds. Each table has the busiest row first.

    ``total`` and ``commands`` are exact. The other tables have only the busiest rows, and a row may lack up to
    ``uncounted_per_s`` requests per second. The keys of large batches are estimated from a random choice.
    """

    time_s: float
    nodes: list[str]
    missing: list[MissingNode] = []
    total: RequestRates
    uncounted_per_s: float = 0.0
    clients: list[ClientRates] = []
    commands: list[NamedRates] = []
    keys: list[NamedRates] = []
    folders: list[NamedRates] = []


def add_up(samples: Sequence[TopSample], missing: Iterable[MissingNode] = ()) -> TopSample:
    """Combine samples that were taken at the same time. Rows about the same thing become one, also within a sample."""
    clients = _summed([row for each in samples for row in each.clients], _client_of)
    commands = _summed([row for each in samples for row in each.commands], _name_of)
    keys = _summed([row for each in samples for row in each.keys], _name_of)
    folders = _summed([row for each in samples for row in each.folders], _name_of)
    (total,) = _summed([each.total for each in samples], lambda _: None)
    left_out = [table[ROWS_MAX].requests_per_s for table in (clients, keys, folders) if len(table) > ROWS_MAX]
    return TopSample(
        time_s=max(each.time_s for each in samples),
        nodes=sorted({node for each in samples for node in each.nodes}),
        missing=list(missing),
        total=total,
        uncounted_per_s=sum(each.uncounted_per_s for each in samples) + max(left_out, default=0.0),
        clients=busiest_clients(clients, ROWS_MAX, HOLDERS_MAX),
        commands=commands,
        keys=keys[:ROWS_MAX],
        folders=folders[:ROWS_MAX],
    )


def _name_of(row: NamedRates) -> str:
    return row.name


def _client_of(row: ClientRates) -> tuple[str, str, str]:
    return row.token, row.address, row.name


def _summed[R: RequestRates](rows: Iterable[R], subject_of: Callable[[R], Hashable]) -> list[R]:
    """Add up the numbers of the rows with the same subject, and return the busiest first."""
    sums: dict[Hashable, R] = {}
    for row in rows:
        subject = subject_of(row)
        if (earlier := sums.get(subject)) is not None:
            numbers = {name: value for name, value in msgspec.structs.asdict(row).items() if not isinstance(value, str)}
            row = msgspec.structs.replace(row, **{name: getattr(earlier, name) + numbers[name] for name in numbers})
        sums[subject] = row
    return sorted(sums.values(), key=lambda row: -row.requests_per_s)


def busiest_clients(clients: Iterable[ClientRates], rows_max: int, holders_max: int) -> list[ClientRates]:
    """Return the ``rows_max`` clients with the most requests, then ``holders_max`` with the most connections."""
    ranked = sorted(clients, key=lambda row: (-row.requests_per_s, -row.connections - row.watches))
    others = sorted(ranked[rows_max:], key=lambda row: -row.connections - row.watches)
    return [*ranked[:rows_max], *others[:holders_max]]
