"""What a node was told: flags > ``DKV_*`` environment > ``--config dkv.toml`` > default, as one frozen value.

Every setting has one name: ``data_dir`` is ``--data-dir``, ``DKV_DATA_DIR`` and ``data_dir = "…"``. A setting
that nobody knows, or that makes no sense, is a ``StartupError`` that says where it stands and what to write: a node
never guesses. Files are read as editors save them, on Windows too: with a byte order mark, ``\\r\\n``, or in UTF-16.
"""

from __future__ import annotations

import codecs
import dataclasses
import math
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from dkv.config_files import (
    data_directory,
    decode_text,
    read_bytes,
    read_keyring,
    read_secret,
    read_token,
    typography_hint,
)
from dkv.errors import StartupError
from dkv.gossip.memberlist.profiles import PROFILES
from dkv.gossip.wire.encryption import Keyring
from dkv.kv.commands import VALUE_BYTES_MAX, VALUE_BYTES_MOST
from dkv.placement.table import AUTO, GROUPS_MAX, PER_NODE, REPLICAS_MAX, Groups
from dkv.protocol.addresses import (
    Address,
    host_in,
    is_loopback,
    is_name,
    is_wildcard,
    parse_address,
    parse_host,
    parse_origin,
)
from dkv.raft.options import PROPOSAL_BYTES_MAX, Options
from dkv.runtime.memory import format_size, parse_size, share_of_memory
from dkv.runtime.user_files import expand_home

T = TypeVar("T")

NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
HOST_NAME = re.compile(r"[\w.-]*[^\W\d][\w.-]*")
"""Digits and dots alone are a mistyped IP address."""

LABEL_BYTES_MAX = 255
"""memberlist's: one byte says how long the label is."""

STATE_SHARE: Final = 1 / 3
"""Of the memory, for keys and values: while a checkpoint is written and all of them change they take twice as much, and
the log comes on top."""

STATE_BYTES_LEAST: Final = 1024 * 1024
"""Below this not one value of the usual limit would fit."""

SECONDS_MAX = 100.0 * 365 * 86_400
"""A hundred years: the longest that the event loop can wait."""

COUNT_MAX = 2**63 - 1
"""Of entries and bytes: what 64 bits hold."""

APPEND_BYTES_MIN, APPEND_BYTES_MAX = PROPOSAL_BYTES_MAX + 1024, 5 * 1024 * 1024
"""An append must hold the largest proposal, and fit into a frame (9 MiB) though its last entry goes beyond its size."""

REST_DEFAULT = Address("127.0.0.1", 30000)
GOSSIP_DEFAULT = Address("127.0.0.1", 40000)
RAFT_DEFAULT = Address("127.0.0.1", 50000)


STABILIZATION_S: Final = {"local": 0.3, "lan": 2.0, "wan": 10.0}
"""By gossip profile: about two probes, so that a node that comes and goes is seen to go (on one machine links tell)."""
REMOVE_FAILED_AFTER_S: Final = 86_400.0
"""A day: longer than repairs and reboots take. What removes the dead within seconds breaks clusters in a partition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AutopilotOptions:
    """``stabilization_s``: alive for so long without a break before a vote; None: what suits the gossip profile.
    ``remove_failed_after_s``: so long without a sign of life, under one leader, before the vote goes.
    ``replace_failed_after_s``: likewise before its replicas are made anew at other nodes; None: 30 s with the gossip
    profile local, else 5 minutes."""

    stabilization_s: float | None = None
    remove_failed_after_s: float = REMOVE_FAILED_AFTER_S
    replace_failed_after_s: float | None = None

    def __post_init__(self) -> None:
        assert self.stabilization_s is None or self.stabilization_s >= 0, "stabilization_s is 0 or more"
        assert self.replace_failed_after_s != 0, "replace_failed_after_s is more than 0"
        assert self.remove_failed_after_s > 0, "remove_failed_after_s is more than 0"


@dataclass(frozen=True, slots=True, kw_only=True)
class IntegrityOptions:
    """How a running node looks for damage."""

    scrub_interval_s: float = 3600.0
    """From the end of one reading of its files to the next. Disks go bad over months."""
    scrub_bytes_per_s: int = 4 * 1024 * 1024
    """A few per cent of the slowest disk, and a gigabyte in four minutes."""
    compare_interval_s: float = 30.0
    """Between two comparisons of its digests with the others'. Each costs one small request to each member."""

    def __post_init__(self) -> None:
        for each in dataclasses.fields(self):
            assert getattr(self, each.name) > 0, f"{each.name} is more than 0"


class Endpoint(NamedTuple):
    """Where one of a node's three services listens, and what others are told. An advertised port of 0 stands for the
    port that it listens on."""

    listen: Address
    advertise: Address

    def told(self, bound_port: int) -> Address:
        """Where others reach it, once it has a port."""
        return Address(self.advertise.host, self.advertise.port or bound_port)


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """One node's settings. ``join``: gossip addresses of members; a node whose data directory is empty joins their
    cluster, any other just looks for them there. ``secret``, ``gossip_keyring`` and ``gossip_rpc_token`` are what the
    files of similar names contain."""

    id: str
    data_dir: Path
    rest: Address = REST_DEFAULT
    gossip: Address = GOSSIP_DEFAULT
    raft: Address = RAFT_DEFAULT
    advertise: str | None = None
    advertise_rest: Address | None = None
    advertise_gossip: Address | None = None
    advertise_raft: Address | None = None
    """Where others reach this node; None: at the host ``advertise``, or else where it listens."""
    join: tuple[Address, ...] = ()
    initial_members: tuple[str, ...] = ()
    """The first of these names founds the cluster, once all of them are there and none belongs to one."""
    gossip_key: Path | None = None
    gossip_keyring: Keyring | None = None
    gossip_profile: str = "lan"
    gossip_label: str = ""
    gossip_rpc: Address | None = None
    """Where ``serf ... -rpc-addr`` is served; None: nowhere."""
    gossip_rpc_auth: Path | None = None
    gossip_rpc_token: str = field(default="", repr=False)
    secret_file: Path | None = None
    secret: bytes | None = field(default=None, repr=False)
    on_follower: str = "redirect"
    on_damage: str = "mend"
    """Whether a node with damaged data joins anew by itself, or refuses to run."""
    value_bytes_max: int | None = None
    """The largest value that clients may set, at all nodes of the cluster; None: as the others have it."""
    cors_origin: tuple[str, ...] = ()
    """Whose web pages may use this node from a browser; ``*``: everybody's."""
    allowed_hosts: tuple[str, ...] = ()
    """The names that requests may have in ``Host``, beside the advertised one and IP addresses; none: any name."""
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    plain_http: str = "allow"
    """Whether clients may speak HTTP without TLS to a node that has a certificate."""
    plain_peers: str = "refuse"
    """Whether a node that has a certificate links up with nodes that have none."""
    token_file: Path | None = None
    anonymous: str = "refuse"
    """Whether requests without a token are served where there are tokens."""
    probes: str = "open"
    """Whether ``/livez``, ``/readyz`` and ``/metrics`` ask for a token, where the others do."""
    state_bytes_max: int = field(default_factory=lambda: share_of_memory(STATE_SHARE))
    groups: Groups | None = None
    """0: as many as suit the cluster's size. "per-node": one for each node. None: as the cluster has."""
    replicas: int | None = None
    zone: str = ""
    log_level: str = "info"
    fault_port: int | None = None
    """Where tests tell this node what to suffer; None: nowhere."""
    raft_options: Options = field(default_factory=Options)
    autopilot: AutopilotOptions = field(default_factory=AutopilotOptions)
    integrity: IntegrityOptions = field(default_factory=IntegrityOptions)

    @property
    def replace_failed_after_s(self) -> float:
        """On real hosts it outlasts a reboot, which should not make the cluster copy a node's data."""
        return self.autopilot.replace_failed_after_s or (30.0 if self.gossip_profile == "local" else 300.0)

    @property
    def stabilization_s(self) -> float:
        """The autopilot's, as set or as it suits the profile."""
        told = self.autopilot.stabilization_s
        return STABILIZATION_S[self.gossip_profile] if told is None else told

    @property
    def endpoints(self) -> dict[str, Endpoint]:
        """Those of ``rest``, ``gossip`` and ``raft``."""
        given = {
            "rest": (self.rest, self.advertise_rest),
            "gossip": (self.gossip, self.advertise_gossip),
            "raft": (self.raft, self.advertise_raft),
        }
        return {
            service: Endpoint(listen, told or Address(self.advertise or listen.host, 0))
            for service, (listen, told) in given.items()
        }

    @property
    def host_names(self) -> tuple[str, ...]:
        """``allowed_hosts``, and with any of them the name by which the other nodes ask this one."""
        return (*self.allowed_hosts, host_in(str(self.endpoints["rest"].advertise))) if self.allowed_hosts else ()

    def validate(self) -> None:
        """What one setting asks of another. Raises ``StartupError``."""
        self._validate_addresses()
        if self.initial_members and not self.join:
            raise StartupError("--initial-members takes --join as well, which says where to look for them.")
        if self.token_file is None and self.probes == "token":
            raise StartupError("--probes token takes --token-file: without it there are no tokens to ask for.")
        if self.token_file is None and self.anonymous != "allow" and is_wildcard(self.rest.host):
            raise StartupError(
                f"--rest {self.rest} lets every network of this machine read and change all keys. Give --token-file "
                "(`dkv token generate` prints a token), or --anonymous allow if that is what you want."
            )
        if self.gossip_rpc_auth is not None and self.gossip_rpc is None:
            raise StartupError("--gossip-rpc-auth is for --gossip-rpc, which is not given.")
        tls = {"--tls-cert": self.tls_cert, "--tls-key": self.tls_key, "--tls-ca": self.tls_ca}
        missing = [flag for flag, path in tls.items() if path is None]
        if 0 < len(missing) < len(tls):
            raise StartupError(f"{missing[0]} is needed as well: TLS takes {', '.join(tls)}; `dkv certs` makes them.")
        if missing and self.plain_http == "refuse":
            raise StartupError(f"--plain-http refuse takes a certificate: {', '.join(tls)}.")

    def _validate_addresses(self) -> None:
        _check_apart(self._listening())
        for service, (listen, told) in self.endpoints.items():
            if is_wildcard(told.host):
                raise StartupError(
                    f"--{service} {listen} listens everywhere, but what others dial must name one host: add "
                    f"--advertise HOST, or --advertise-{service} HOST:PORT."
                )
            if listen.host == "0.0.0.0" and ":" in told.host:
                raise StartupError(
                    f"--{service} {listen} listens for IPv4 only, and others are told {told.host}: write "
                    f"--{service} [::]:{listen.port}."
                )
        _check_apart([(f"--advertise-{name}", each.told(each.listen.port)) for name, each in self.endpoints.items()])

    def remarks(self) -> list[str]:
        """What is allowed and was hardly meant: these count as they are, for all nodes must have the same."""
        found = []
        if self.secret and self.secret.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            found.append(
                f"--secret-file {self.secret_file} begins with a byte order mark, which is part of the secret: the "
                "other nodes must have the same file, byte for byte"
            )
        if "~" in self.data_dir.parts:
            found.append(
                f"the data are in {self.data_dir}, in a folder that is really called '~'. Give that full path as "
                "--data-dir: a start from another working directory may not find them"
            )
        if self.gossip_label != self.gossip_label.strip():
            found.append(f"--gossip-label {self.gossip_label!r} begins or ends with white space, which is part of it")
        if "*" in self.cors_origin:
            found.append(
                "--cors-origin * lets every web page that somebody opens who can reach this node read and change all "
                "keys; name the pages to let in only those"
            )
        found += [
            f"--{service} {listen} is reached from this machine only, and others are told {told.host}: unless a proxy "
            f"stands there, write --{service} 0.0.0.0:{listen.port}"
            for service, (listen, told) in self.endpoints.items()
            if is_loopback(listen.host) and not is_loopback(told.host)
        ]
        return [*found, *self._exposures()]

    def _exposures(self) -> Iterator[str]:
        """What the network could do to this node. These are no refusals, because clusters that run so must go on."""
        has_tokens, has_tls = self.token_file is not None, self.tls_cert is not None
        if not is_loopback(self.rest.host):
            if not has_tokens or self.anonymous == "allow":
                remedy = (
                    "leave --anonymous allow out once all clients have tokens" if has_tokens else "give --token-file"
                )
                yield f"whoever reaches --rest {self.rest} may read and change everything: {remedy}"
            if has_tokens and not has_tls:
                yield f"tokens travel to --rest {self.rest} in the clear: give --tls-cert, --tls-key and --tls-ca"
        if has_tokens and not (has_tls or self.secret or is_loopback(self.raft.host)):
            yield f"whoever reaches --raft {self.raft} can act as a node, without a token: give --secret-file or TLS"
        if has_tokens and not (self.gossip_keyring or is_loopback(self.gossip.host)):
            yield f"whoever reaches --gossip {self.gossip} can mislead the nodes, without a token: give --gossip-key"
        if self.plain_peers == "allow":
            yield "--plain-peers allow lets nodes in without a certificate: leave it out once all nodes have one"

    def _listening(self) -> list[tuple[str, Address]]:
        flags = [("--rest", self.rest), ("--gossip", self.gossip), ("--raft", self.raft)]
        return flags if self.gossip_rpc is None else [*flags, ("--gossip-rpc", self.gossip_rpc)]

    def effective(self) -> dict[str, Any]:
        """For ``/status`` and the log: every setting as text; the secret only as whether there is one."""
        return {
            "id": self.id,
            "rest": str(self.rest),
            "gossip": str(self.gossip),
            "raft": str(self.raft),
            "advertise": self.advertise,
            "advertise_rest": _shown(self.advertise_rest),
            "advertise_gossip": _shown(self.advertise_gossip),
            "advertise_raft": _shown(self.advertise_raft),
            "initial_members": list(self.initial_members),
            "data_dir": str(self.data_dir),
            "join": [str(address) for address in self.join],
            "gossip_key": "***" if self.gossip_keyring else None,
            "gossip_profile": self.gossip_profile,
            "gossip_label": self.gossip_label,
            "gossip_rpc": None if self.gossip_rpc is None else str(self.gossip_rpc),
            "gossip_rpc_auth": "***" if self.gossip_rpc_token else None,
            "secret": "***" if self.secret else None,
            "on_follower": self.on_follower,
            "on_damage": self.on_damage,
            "value_bytes_max": self.value_bytes_max,
            "cors_origin": list(self.cors_origin),
            "allowed_hosts": list(self.allowed_hosts),
            "tls_cert": _shown(self.tls_cert),
            "tls_ca": _shown(self.tls_ca),
            "plain_http": self.plain_http,
            "plain_peers": self.plain_peers,
            "token_file": _shown(self.token_file),
            "anonymous": self.anonymous,
            "probes": self.probes,
            "state_bytes_max": self.state_bytes_max,
            "groups": "auto" if self.groups == AUTO else self.groups,
            "replicas": self.replicas,
            "zone": self.zone,
            "log_level": self.log_level,
            "fault_port": self.fault_port,
            "raft_options": dataclasses.asdict(self.raft_options),
            "integrity": dataclasses.asdict(self.integrity),
            "autopilot": {
                **dataclasses.asdict(self.autopilot),
                "stabilization_s": self.stabilization_s,
                "replace_failed_after_s": self.replace_failed_after_s,
            },
        }


def _shown(setting: Path | Address | None) -> str | None:
    return None if setting is None else str(setting)


def _check_apart(flags: Sequence[tuple[str, Address]]) -> None:
    for (flag, one), (other_flag, other) in combinations(flags, 2):
        overlap = one.host == other.host or is_wildcard(one.host) or is_wildcard(other.host)
        if overlap and one.port == other.port != 0:
            raise StartupError(f"{flag} and {other_flag} are both {other}: each needs a port of its own.")


def load(flags: Mapping[str, Any], environ: Mapping[str, str]) -> Config:
    """Settings from everywhere → the node's configuration. A flag that was not given is absent or None.

    Raises ``StartupError``.
    """
    given = {name: (_flag(name), value) for name, value in flags.items() if value not in (None, (), "")}
    variables = {name: f"DKV_{name.upper()}" for name in (*_PARSE, "config")}
    from_environ = {
        name: (variable, environ[variable]) for name, variable in variables.items() if environ.get(variable)
    }
    file = {**from_environ, **given}.get("config")
    config_file = _path(*file) if file else None
    settings = {**(_read(config_file) if config_file else {}), **from_environ, **given}
    settings.pop("config", None)
    if missing := [name for name in ("id", "data_dir") if name not in settings]:
        raise StartupError(f"--{missing[0].replace('_', '-')} is needed: dkv serve --id n1 --data-dir DIR")
    parsers: dict[str, Callable[[str, Any], Any]] = _PARSE | {"data_dir": partial(_directory, config_file=config_file)}
    parsed = {name: parsers[name](where, value) for name, (where, value) in settings.items()}
    if secret_file := parsed.get("secret_file"):
        parsed["secret"] = read_secret(secret_file)
    if key_file := parsed.get("gossip_key"):
        parsed["gossip_keyring"] = read_keyring(key_file)
    if token_file := parsed.get("gossip_rpc_auth"):
        parsed["gossip_rpc_token"] = read_token("--gossip-rpc-auth", token_file)
    config = Config(**parsed)
    config.validate()
    return config


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


# One setting each: ``where`` it stands (a flag, a variable, a file and a name), and its value.


def _name(where: str, value: Any) -> str:
    text = str(value).strip()
    if not NAME.fullmatch(text):
        raise StartupError(f"{where} {text!r}: a node's name is 1 to 64 letters, digits, '_' or '-'.")
    return text


def _address(where: str, value: Any) -> Address:
    try:
        address = parse_address(str(value).strip())
        address.host.encode("idna")  # as whoever looks it up will
        return address
    except UnicodeError:
        raise StartupError(f"{where} {value!r}: that is no host name.") from None
    except ValueError as error:
        raise StartupError(f"{where} {error}") from None


def _rpc_address(where: str, value: Any) -> Address:
    address = _address(where, value)
    if is_wildcard(address.host):
        raise StartupError(f"{where} {address}: whoever reaches it can send this node away, so it must name one host.")
    return address


def _advertised(where: str, value: Any) -> Address:
    """``HOST:PORT``, or a host alone. An IPv6 address alone needs no brackets: that is how Kubernetes hands it over."""
    text = str(value).strip()
    host = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    address = _address(where, text if ":" in host and is_name(host) else str(Address(host, 0)))
    if is_wildcard(address.host):
        raise StartupError(f"{where} {text}: other nodes dial this address, so it must name one host.")
    if is_name(address.host) and not HOST_NAME.fullmatch(address.host):
        raise StartupError(f"{where} {text!r}: that is neither a host name nor an IP address.")
    return address


def _advertised_host(where: str, value: Any) -> str:
    address = _advertised(where, value)
    if address.port:
        raise StartupError(
            f"{where} {address}: expected a host alone; --advertise-rest, --advertise-gossip and --advertise-raft take "
            "a port."
        )
    return address.host


def _listed(value: Any) -> list[str]:
    """The parts of a repeated flag, of an array, or of a text with commas."""
    texts: Sequence[Any] = value if isinstance(value, list | tuple) else [value]
    return [part.strip() for text in texts for part in str(text).split(",") if part.strip()]


def _initial_members(where: str, value: Any) -> tuple[str, ...]:
    names = tuple(_name(where, part) for part in _listed(value))
    if len(names) == 1 or len(set(names)) < len(names):
        raise StartupError(f"{where}: expected the --id of two nodes or more, each once, as in n1,n2,n3.")
    return names


def _addresses(where: str, value: Any) -> tuple[Address, ...]:
    addresses = tuple(_address(where, part) for part in _listed(value))
    if any(not address.port for address in addresses):
        raise StartupError(f"{where}: the gossip address of a member, HOST:PORT, with its real port.")
    return addresses


def _each(parse: Callable[[str], str]) -> Callable[[str, Any], tuple[str, ...]]:
    def parse_all(where: str, value: Any) -> tuple[str, ...]:
        try:
            return tuple(map(parse, _listed(value)))
        except ValueError as error:
            raise StartupError(f"{where} {error}.") from None

    return parse_all


def _port(where: str, value: Any) -> int:
    text = str(value).strip()
    if not re.fullmatch(r"[0-9]{1,5}", text) or int(text) > 65535:
        raise StartupError(f"{where} {text!r}: a port, and no host: it is open on 127.0.0.1 only.")
    return int(text)


def _value_bytes_max(where: str, value: Any) -> int:
    text = str(value).strip()
    if not (text.isascii() and text.isdecimal() and VALUE_BYTES_MAX <= int(text[:12]) <= VALUE_BYTES_MOST):
        raise StartupError(
            f"{where} {text!r}: expected a number of bytes from {VALUE_BYTES_MAX}, which is always allowed, to "
            f"{VALUE_BYTES_MOST}, which one entry of the log holds."
        )
    return int(text)


def _groups(where: str, value: Any) -> Groups:
    text = str(value).strip()
    if text == PER_NODE:
        return PER_NODE
    if text not in ("auto", *map(str, range(1, GROUPS_MAX + 1))):
        raise StartupError(f"{where} {text!r}: expected per-node, auto, or a number from 1 to {GROUPS_MAX}.")
    return AUTO if text == "auto" else int(text)


def _replicas(where: str, value: Any) -> int:
    text = str(value).strip()
    if text not in map(str, range(1, REPLICAS_MAX + 1)):
        raise StartupError(f"{where} {text!r}: expected a number from 1 to {REPLICAS_MAX}; 3 and 5 are usual.")
    return int(text)


def _zone(where: str, value: Any) -> str:
    text = str(value).strip()
    if not re.fullmatch(r"[\w.:/-]{0,253}", text):
        raise StartupError(f"{where} {text!r}: expected the name of a host, a rack or a site, without spaces.")
    return text


def _state_bytes_max(where: str, value: Any) -> int:
    """A size, or a share of the memory: ``40%``."""
    text = str(value).strip()
    if share := re.fullmatch(r"([0-9]{1,3})\s*%", text):
        if 0 < int(share[1]) <= 100:
            return share_of_memory(int(share[1]) / 100)
    elif (size_bytes := parse_size(text)) is not None and size_bytes >= STATE_BYTES_LEAST:
        return size_bytes
    raise StartupError(
        f"{where} {text!r}: expected a share of this machine's memory, such as 33%, or a size from "
        f"{format_size(STATE_BYTES_LEAST)} on, such as 2GiB."
    )


def _path(where: str, value: Any) -> Path:
    return expand_home(_path_text(where, value))


def _path_text(where: str, value: Any) -> str:
    """Line ends of Windows cling to variables that a script sets; what there is under the very name is meant all the
    same, for it may be a node's data."""
    if not isinstance(value, str | Path) or "\0" in str(value):
        raise StartupError(f"{where} {value!r}: expected a path.")
    return str(value) if os.path.exists(expand_home(str(value))) else str(value).strip()


def _directory(where: str, value: Any, config_file: Path | None = None) -> Path:
    path = data_directory(where, _path_text(where, value), config_file)
    if os.path.exists(path) and not path.is_dir():
        raise StartupError(f"{where} {path}: this is no directory.")
    return path


def _label(where: str, value: Any) -> str:
    text = str(value)
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise StartupError(f"{where} {text!r}: this is not UTF-8.") from None
    if size > LABEL_BYTES_MAX:
        raise StartupError(f"{where}: at most {LABEL_BYTES_MAX} bytes.")
    return text


def _one_of(*choices: str) -> Callable[[str, Any], str]:
    def parse(where: str, value: Any) -> str:
        text = str(value).strip().lower()
        if text not in choices:
            raise StartupError(f"{where} {value!r}: expected one of {', '.join(choices)}.")
        return text

    return parse


def _table(options: type[T]) -> Callable[[str, Any], T]:
    whole = {each.name: each.type == "int" for each in dataclasses.fields(options)}  # type: ignore[arg-type]

    def parse(where: str, value: Any) -> T:
        if not isinstance(value, dict):
            raise StartupError(f"{where}: these settings stand in a table of the file that --config names.")
        if unknown := [name for name in value if name not in whole]:
            raise StartupError(f"{where}: unknown setting {unknown[0]!r}; known: {', '.join(sorted(whole))}.")
        numbers = {name: _number(f"{where} {name}", one, whole=whole[name]) for name, one in value.items()}
        try:
            return options(**numbers)
        except AssertionError as error:
            raise StartupError(f"{where}: {error}.") from None

    return parse


def _number(where: str, value: Any, *, whole: bool) -> float:
    """Also if it was written as text. ``whole``: a count, of bytes or entries; all others are seconds, or shares."""
    try:
        number = value if isinstance(value, int) else float(value)
        fits = 0 <= number <= (COUNT_MAX if whole else SECONDS_MAX) and not isinstance(value, bool)
    except (TypeError, ValueError):
        fits = False
    if fits and whole:
        fits = number == int(number)
    if not fits:
        expected = "a whole number from 0 on" if whole else f"a number from 0 to {SECONDS_MAX:.0f}"
        raise StartupError(f"{where} = {value!r}: expected {expected}, such as {'1000' if whole else '0.5'}.")
    return int(number) if whole else float(number)


def _raft_options(where: str, value: Any) -> Options:
    """An append, and a chunk of a snapshot, is made as large as it must be, and as small."""
    options = _table(Options)(where, value)
    append_bytes = min(max(options.append_bytes, APPEND_BYTES_MIN), APPEND_BYTES_MAX)
    return replace(
        options,
        append_bytes=append_bytes,
        window_bytes=max(options.window_bytes, append_bytes),
        snapshot_chunk_bytes=min(max(options.snapshot_chunk_bytes, 1), APPEND_BYTES_MAX),
    )


def _autopilot(where: str, value: Any) -> AutopilotOptions:
    """That failed nodes are never removed may be said as ``inf``."""
    if isinstance(value, dict) and value.get("remove_failed_after_s") == math.inf:
        value = {**value, "remove_failed_after_s": SECONDS_MAX}
    return _table(AutopilotOptions)(where, value)


def _read(path: Path) -> dict[str, tuple[str, Any]]:
    """Each setting with where it stands."""
    data, text = read_bytes("--config", path), ""
    try:
        text = decode_text(data)
        settings = tomllib.loads(text)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise StartupError(
            f"--config {path}: line {line} is neither UTF-8 nor UTF-16 ({error.reason}). Save the file as UTF-8."
        ) from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise StartupError(f"--config {path} is not TOML: {error}.{typography_hint(text)}") from None
    settings = {name.replace("-", "_"): value for name, value in settings.items()}
    if unknown := sorted(settings.keys() - _PARSE.keys()):
        known = ", ".join(sorted(_PARSE))
        raise StartupError(f"--config {path}: unknown setting {unknown[0]!r}; known: {known}.")
    return {
        name: (f"{path}: [{name}]" if isinstance(value, dict) else f"{path}: {name}", value)
        for name, value in settings.items()
    }


_PARSE: dict[str, Callable[[str, Any], Any]] = {
    "id": _name,
    "data_dir": _directory,
    "rest": _address,
    "gossip": _address,
    "raft": _address,
    "advertise": _advertised_host,
    "advertise_rest": _advertised,
    "advertise_gossip": _advertised,
    "advertise_raft": _advertised,
    "initial_members": _initial_members,
    "join": _addresses,
    "gossip_key": _path,
    "gossip_profile": _one_of(*PROFILES),
    "gossip_label": _label,
    "gossip_rpc": _rpc_address,
    "gossip_rpc_auth": _path,
    "secret_file": _path,
    "on_follower": _one_of("redirect", "forward"),
    "on_damage": _one_of("mend", "stop"),
    "value_bytes_max": _value_bytes_max,
    "cors_origin": _each(parse_origin),
    "allowed_hosts": _each(parse_host),
    "tls_cert": _path,
    "tls_key": _path,
    "tls_ca": _path,
    "plain_http": _one_of("allow", "refuse"),
    "plain_peers": _one_of("allow", "refuse"),
    "token_file": _path,
    "anonymous": _one_of("allow", "refuse"),
    "probes": _one_of("open", "token"),
    "state_bytes_max": _state_bytes_max,
    "groups": _groups,
    "replicas": _replicas,
    "zone": _zone,
    "log_level": _one_of("debug", "info", "warning", "error"),
    "fault_port": _port,
    "raft_options": _raft_options,
    "autopilot": _autopilot,
    "integrity": _table(IntegrityOptions),
}
"""Setting → how its text (or TOML value) is understood."""
