"""One node's sample of its clients' requests: by client, by command, by key and by folder. Does no I/O."""

import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

from dkv.api.top.tallies import BusiestSubjects, RequestCounts
from dkv.protocol.client_names import decode_name
from dkv.protocol.command_names import READ, WRITE, CommandName
from dkv.protocol.folders import folder_of
from dkv.protocol.top import ROWS_MAX, ClientRates, NamedRates, RequestRates, TopSample, add_up

KEY_CHARS_MAX: Final = 200
"""A longer key is counted by its beginning. That bounds a table's memory, and no screen shows more."""

KEYS_PER_REQUEST_MAX: Final = 16
"""How many keys of a batch are counted, each standing for several. Counting all would slow a batch by a third."""

_ANSWERS: Final = frozenset({404, 409, 412})
"""The statuses above 399 that answer a request: a missing key, a failed condition, a held lock, or a wait's end."""


def client_key(token: str, address: str, agent: str) -> str:
    """Join what identifies a client into one text. Only the last part can have a blank."""
    return f"{token} {address} {agent}"


class NodeSample:
    """The requests that one node has answered since the sample began."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._total = RequestCounts()
        self._clients = BusiestSubjects()
        self._commands = BusiestSubjects()
        self._keys = BusiestSubjects()
        self._folders = BusiestSubjects()

    def add(
        self, client: str, command: CommandName, status: int, size_bytes: int, keys: Sequence[str], prefix: str
    ) -> None:
        """Count a request for ``keys``, or for all keys with ``prefix``. ``client`` is from ``client_key``."""
        one = RequestCounts()
        one.requests = 1
        one.reads = 1 if command.kind == READ else 0
        one.writes = 1 if command.kind == WRITE else 0
        one.errors = 1 if status >= 400 and status not in _ANSWERS else 0
        one.size_bytes = size_bytes
        self._total.add(one)
        self._clients.add(client, one)
        self._commands.add(command.name, one)
        if keys:
            one.size_bytes = size_bytes // len(keys)
            self._add_keys(keys, one)
        else:
            self._add_folder(prefix, one, 1)

    def _add_keys(self, keys: Sequence[str], one: RequestCounts) -> None:
        count = len(keys)
        step = (count + KEYS_PER_REQUEST_MAX - 1) // KEYS_PER_REQUEST_MAX
        place = self._rng.randrange(step) if step > 1 else 0
        while place < count:
            key = keys[place]
            self._keys.add(_shortened(key), one, step)
            self._add_folder(key, one, step)
            place += step

    def _add_folder(self, key: str, one: RequestCounts, times: int) -> None:
        if folder := folder_of(key):
            self._folders.add(_shortened(folder), one, times)

    def result(self, node: str, time_s: float, connections: Mapping[str, int], watches: Mapping[str, int]) -> TopSample:
        """Return the rates over ``time_s``. ``connections`` and ``watches`` have the open ones of each client."""
        clients = []
        for client in {*self._clients.rows, *connections, *watches}:
            token, address, agent = client.split(" ", 2)
            row = ClientRates(
                name=decode_name(agent),
                token=token,
                address=address,
                connections=connections.get(client, 0),
                watches=watches.get(client, 0),
                **_rates(self._clients.rows.get(client) or RequestCounts(), time_s),
            )
            clients.append(row)
        own = TopSample(
            time_s=time_s,
            nodes=[node],
            total=RequestRates(**_rates(self._total, time_s)),
            uncounted_per_s=max(self._clients.uncounted, self._keys.uncounted, self._folders.uncounted) / time_s,
            clients=clients,
            commands=_named_rates(self._commands, time_s),
            keys=_named_rates(self._keys, time_s),
            folders=_named_rates(self._folders, time_s),
        )
        return add_up([own])


def _shortened(name: str) -> str:
    return name if len(name) <= KEY_CHARS_MAX else f"{name[:KEY_CHARS_MAX]}…"


def _named_rates(table: BusiestSubjects, time_s: float) -> list[NamedRates]:
    """Return the rows that a reply has room for, and the next, from which ``add_up`` learns what is left out."""
    busiest = sorted(table.rows.items(), key=lambda row: -row[1].requests)[: ROWS_MAX + 1]
    return [NamedRates(name=name, **_rates(counts, time_s)) for name, counts in busiest]


def _rates(counts: RequestCounts, time_s: float) -> dict[str, Any]:
    return {
        "requests_per_s": counts.requests / time_s,
        "reads_per_s": counts.reads / time_s,
        "writes_per_s": counts.writes / time_s,
        "errors_per_s": counts.errors / time_s,
        "bytes_per_s": counts.size_bytes / time_s,
    }
