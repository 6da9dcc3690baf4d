"""The factors that ``measure`` can vary or fix, and the cluster and load that each value stands for."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from dkv.notation import quoted
from dkv.protocol.levels import Level
from dkv.runtime.memory import parse_size
from dkv_harness.cluster import startup
from dkv_harness.cluster.configuration import layout
from dkv_harness.cluster.configuration.conditions import parse_delay
from dkv_harness.cluster.configuration.roster import NODES_MAX
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.load.options import flags
from dkv_harness.runtime import linux
from dkv_harness.runtime.masking import hide_arguments, masked

VALUES_MAX = 12
"""The most values of a curve. They take half an hour, and more would not fit a plot's axis."""

_ANSWERS = {"no": False, "off": False, "false": False, "yes": True, "on": True, "true": True}


def _nodes(text: str) -> int:
    if not text.isdecimal():
        raise ValueError("expected a number, such as 5")
    most = min(NODES_MAX, startup.room(linux.processors(), linux.free_memory_bytes()))
    if not 1 <= int(text) <= most:
        raise ValueError(f"this machine can be expected to hold 1 to {most} nodes")
    return int(text)


def _groups(text: str) -> int | str | None:
    return layout.parse(text, None, None).groups


def _value_size(text: str) -> int:
    size_bytes = parse_size(text)
    if size_bytes is None or size_bytes > flags.VALUE_BYTES_MAX:
        raise ValueError(f"expected a size of up to {flags.VALUE_BYTES_MAX >> 20}MiB, such as 100 or 10KB")
    return size_bytes


def _read_share(text: str) -> float:
    try:
        return flags.parse_read_share(text)
    except ValueError:
        raise ValueError("expected a fraction from 0 to 1, such as 0.9 or 90%") from None


def _level(text: str) -> str:
    if text not in list(Level):
        raise ValueError(f"expected one of {', '.join(Level)}")
    return text


def _production(text: str) -> bool:
    if text.lower() not in _ANSWERS:
        raise ValueError("expected no or yes")
    return _ANSWERS[text.lower()]


def _node_command(text: str) -> str:
    words = startup.words_of(text)
    hide_arguments(words)
    if shutil.which(words[0]) is None:
        raise ValueError(f"the program {words[0]!r} was not found")
    return text


@dataclass(frozen=True, slots=True)
class Factor:
    """Something that can be varied. ``option`` is a field of ``ClusterSpec``, or a flag of the load test."""

    option: str
    parse: Callable[[str], Any]


FACTORS = {
    "nodes": Factor("nodes", _nodes),
    "groups": Factor("groups", _groups),
    "value-size": Factor("--dkv-value-size", _value_size),
    "read-share": Factor("--dkv-read-share", _read_share),
    "level": Factor("--dkv-level", _level),
    "round-trip": Factor("round_trip_s", parse_delay),
    "flush": Factor("flush_s", parse_delay),
    "production": Factor("production", _production),
    "node-command": Factor("node_command", _node_command),
}


@dataclass(frozen=True, slots=True)
class Variant:
    """One value of the varied factor, with the cluster and the load test's flags that it stands for.

    ``text`` is the value as it was typed, and ``label`` is short enough for a table and an axis.
    """

    text: str
    label: str
    spec: ClusterSpec
    load_flags: Mapping[str, Any]


def variants_of(vary: str, fixed: Mapping[str, str], port_offset: int = 0) -> tuple[str, list[Variant]]:
    """Return the factor that ``--vary`` names, and a variant for each value. Raises UsageError.

    ``fixed`` has the text of each factor that an option has fixed.
    """
    name, _, listed = vary.partition("=")
    if name not in FACTORS:
        raise UsageError(f"--vary: {quoted(name)} cannot be varied; there are {', '.join(FACTORS)}")
    if name in fixed:
        raise UsageError(f"--{name} fixes what --vary varies: leave out one of the two")
    texts = [text.strip() for text in listed.split(",")]
    if not all(texts) or len(texts) > VALUES_MAX:
        raise UsageError(f"--vary takes a name and 1 to {VALUES_MAX} values, as in nodes=3,5,7")
    variants: list[Variant] = []
    for number, text in enumerate(texts, 1):
        options = _options({**fixed, name: text})
        spec = ClusterSpec.of({**options, "port_offset": port_offset})
        load_flags = {option: value for option, value in options.items() if option.startswith("--")}
        if any((other.spec, other.load_flags) == (spec, load_flags) for other in variants):
            raise UsageError(f"--vary has the value {quoted(text)} twice; --rounds repeats the measurements")
        label = f"build {number}" if name == "node-command" else text
        variants.append(Variant(masked(text), label, spec, load_flags))
    return name, variants


def _options(texts: Mapping[str, str]) -> dict[str, Any]:
    options = {}
    for name, text in texts.items():
        factor = FACTORS[name]
        try:
            options[factor.option] = factor.parse(text)
        except (ValueError, HarnessError) as error:
            raise UsageError(f"{name} cannot be {quoted(masked(text))}: {error}") from None
    return options
