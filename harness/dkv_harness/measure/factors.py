"""The factors that ``measure`` can vary or fix, and the cluster and load that each value stands for."""

import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any

from dkv.notation import quoted
from dkv.protocol.levels import Level
from dkv.runtime.memory import parse_size
from dkv_harness.cluster import startup
from dkv_harness.cluster.configuration import layout
from dkv_harness.cluster.configuration.conditions import parse_cpu, parse_delay
from dkv_harness.cluster.configuration.roster import NODES_MAX
from dkv_harness.cluster.configuration.spec import DKV, ClusterSpec, words_of
from dkv_harness.cluster.setup_file import NO_FILE, SetupFile
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.load.options import flags
from dkv_harness.results import wording
from dkv_harness.runtime import linux
from dkv_harness.runtime.masking import hide_arguments, masked
from dkv_harness.systems import registry

VALUES_MAX = 12
"""The maximum number of values of the varied factor.

Measuring that many takes half an hour, and more would not fit on a plot's axis.
"""
LINES_MAX = len(wording.SERIES_STYLES)
"""The maximum number of values of a second factor. Each is a line in the plots, and more could not be distinguished."""
USERS_MAX = 100_000
"""The maximum number of users. One machine does not have enough ports for more connections."""
KEYS_FLAG = "--dkv-keys"
RATE_FLAG = "--dkv-rate"
USERS_FLAG = "--users"

_ANSWERS = {"no": False, "off": False, "false": False, "yes": True, "on": True, "true": True}


def _system(text: str) -> str:
    if text != DKV:
        registry.find(text)
    return text


def _nodes(text: str) -> int:
    if not text.isdecimal():
        raise ValueError("expected a number, such as 5")
    most = min(NODES_MAX, startup.room(linux.processors(), linux.free_memory_bytes()))
    if not 1 <= int(text) <= most:
        raise ValueError(f"expected 1 to {most} nodes, which is as many as this machine can hold")
    return int(text)


def _groups(text: str) -> int | str | None:
    return layout.parse(text, None, None).groups


def _keys(text: str) -> int:
    least, most = flags.LIMITS["dkv_keys"]
    keys = flags.parse_keys(text) if re.fullmatch(r"\d{1,9}[kM]?", text) else 0
    if not least <= keys <= most:
        raise ValueError(f"expected a number from {least} to {wording.short(most)}, such as 5000, 100k or 1M")
    return keys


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


def _rate(text: str) -> float:
    rate_per_s, ramp = flags.parse_rate(text)
    if rate_per_s is None or ramp:
        raise ValueError("expected a number of requests per second, such as 500")
    return rate_per_s


def _users(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= USERS_MAX:
        raise ValueError(f"expected a number from 1 to {USERS_MAX}")
    return int(text)


def _production(text: str) -> bool:
    if text.lower() not in _ANSWERS:
        raise ValueError("expected no or yes")
    return _ANSWERS[text.lower()]


def _node_command(text: str) -> str:
    words = words_of(text)
    hide_arguments(words)
    if shutil.which(words[0]) is None:
        raise ValueError(f"the program {words[0]!r} was not found")
    return text


@dataclass(frozen=True, slots=True)
class Factor:
    """Something that can be varied. ``option`` is a field of ``ClusterSpec``, or a flag of the load test."""

    option: str
    parse: Callable[[str], Any]
    axis: str = ""
    """The label of its axis, if its name does not say enough."""


FACTORS = {
    "nodes": Factor("nodes", _nodes),
    "groups": Factor("groups", _groups),
    "keys": Factor(KEYS_FLAG, _keys, "keys in the store"),
    "value-size": Factor("--dkv-value-size", _value_size),
    "read-share": Factor("--dkv-read-share", _read_share),
    "level": Factor("--dkv-level", _level),
    "round-trip": Factor("round_trip_s", parse_delay),
    "flush": Factor("flush_s", parse_delay),
    "cpu": Factor("cpu", parse_cpu, "CPU limit of each node, in cores"),
    "rate": Factor(RATE_FLAG, _rate, "offered requests per second"),
    "users": Factor(USERS_FLAG, _users),
    "system": Factor("system", _system),
    "production": Factor("production", _production),
    "node-command": Factor("node_command", _node_command),
}


@dataclass(frozen=True, slots=True)
class Value:
    """One value of a varied factor. ``text`` is as it was typed, and ``label`` fits a table and an axis."""

    factor: str
    text: str
    label: str
    number: float | None
    """Its place on a numeric axis, if it has one."""

    @property
    def title(self) -> str:
        return f"{self.factor} {self.label}"


@dataclass(frozen=True, slots=True)
class Variant:
    """One configuration to measure: a value of each varied factor, and the resulting cluster and load test flags."""

    values: tuple[Value, ...]
    spec: ClusterSpec
    load_flags: Mapping[str, Any]
    setup: SetupFile = NO_FILE

    @property
    def title(self) -> str:
        return " ".join(value.title for value in self.values)

    @property
    def sets_pace(self) -> bool:
        """Whether this configuration has a given request rate or number of users.

        If so, ``measure`` does not need to search for the throughput limit in order to choose a rate.
        """
        return RATE_FLAG in self.load_flags or USERS_FLAG in self.load_flags

    def folder(self, run: str) -> str:
        """Return the path of one of its runs within the curve's directory, such as ``nodes-3/round-1``."""
        return re.sub(r"[^\w./]", "-", f"{self.title}/{run}".replace("%", " per cent"))


def variants_of(
    varied: Sequence[str], fixed: Mapping[str, str], port_offset: int = 0, setup: SetupFile = NO_FILE
) -> list[Variant]:
    """Return a ``Variant`` for each combination of the values of one or two ``--vary`` options. Raises UsageError.

    The variants are grouped by the value of the second factor. ``fixed`` maps each factor that the user has set to a
    constant to that value, as text. Both override the options in ``setup``.
    """
    factors: dict[str, dict[str, Value]] = {}
    for vary, count_max in zip(varied, (VALUES_MAX, LINES_MAX), strict=False):
        name, _, listed = vary.partition("=")
        if name not in FACTORS:
            raise UsageError(f"--vary: {quoted(name)} cannot be varied; there are {', '.join(FACTORS)}")
        if name in fixed:
            raise UsageError(f"{name} is given both as --{name} and in --vary: leave out one of the two")
        if name in factors:
            raise UsageError(f"both --vary options name {name}: list all its values in one")
        factors[name] = _values(name, listed, count_max)
    variants = []
    for texts in product(*reversed(factors.values())):
        chosen = dict(zip(factors, reversed(texts), strict=True))
        options = _options({**fixed, **chosen})
        spec = setup.spec({**options, "port_offset": port_offset or None})
        if "nodes" in setup.options:
            _options({"nodes": str(spec.count)})  # Raises if the machine is too small for the file's nodes.
        _check_fits(spec)
        load_flags = {option: value for option, value in options.items() if option.startswith("--")}
        values = tuple(factors[name][text] for name, text in chosen.items())
        variants.append(Variant(values, spec, load_flags, setup))
    return variants


def _check_fits(spec: ClusterSpec) -> None:
    """Raise UsageError if another system would run without an option that its row claims."""
    if spec.system == DKV:
        return
    spec.check_fits(spec.system)
    if spec.node_command:
        raise UsageError(f"node-command is for dkv, not for {spec.system}")
    registry.check_count(spec.system, registry.find(spec.system), spec.count)


def _values(name: str, listed: str, count_max: int) -> dict[str, Value]:
    """Parse the comma-separated values of one ``--vary`` option. Raises UsageError.

    The keys of the result are the values as typed. Secrets are masked in each ``Value.text``, but not in the keys.
    """
    texts = [text.strip() for text in listed.split(",")]
    if not all(texts) or len(texts) > count_max:
        raise UsageError(f"--vary takes a name and 1 to {count_max} values, as in nodes=3,5,7")
    values = {}
    seen = []
    for place, text in enumerate(texts, 1):
        (parsed,) = _options({name: text}).values()
        if parsed in seen:
            raise UsageError(f"--vary has the value {quoted(masked(text))} twice; --rounds repeats the measurements")
        seen.append(parsed)
        label = f"build {place}" if name == "node-command" else text
        is_unlimited = name == "cpu" and parsed == 0
        is_number = type(parsed) in (int, float) and not is_unlimited
        values[text] = Value(name, masked(text), label, parsed if is_number else None)
    return values


def _options(texts: Mapping[str, str]) -> dict[str, Any]:
    options = {}
    for name, text in texts.items():
        factor = FACTORS[name]
        try:
            options[factor.option] = factor.parse(text)
        except (ValueError, HarnessError) as error:
            raise UsageError(f"{name} cannot be {quoted(masked(text))}: {error}") from None
    return options
