"""A node's configuration as one frozen value. Precedence: flags > ``DKV_*`` > ``--config dkv.toml`` > defaults.

Every setting has one name: ``data_dir`` is ``--data-dir``, ``DKV_DATA_DIR`` and ``data_dir = "…"``. An unknown or
invalid setting raises a ``StartupError`` that says where it was given and what to write: a node never guesses. Files
are read as editors save them, on Windows too: with a byte order mark, ``\\r\\n``, or in UTF-16.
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

from dkv.config_addresses import address_setting, advertised_address, advertised_host, rpc_address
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
from dkv.notation import TIMES, quoted, seconds_in
from dkv.placement.table import AUTO, GROUPS_MAX, PER_NODE, REPLICAS_MAX, Groups
from dkv.protocol.addresses import (
    Address,
    host_in,
    is_loopback,
    is_wildcard,
    parse_host,
    parse_origin,
)
from dkv.raft.options import PROPOSAL_BYTES_MAX, Options
from dkv.runtime.memory import format_size, parse_size, share_of_memory
from dkv.runtime.user_files import expand_home

T = TypeVar("T")

NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")

LABEL_BYTES_MAX = 255
"""The limit of memberlist's wire format, which stores the label's length in one byte."""

STATE_SHARE: Final = 1 / 3
"""The default of ``state_bytes_max``, as a fraction of the machine's memory. Keys and values take twice as much memory
if all of them change while a checkpoint is written, and the log needs memory too.
"""

STATE_BYTES_LEAST: Final = 1024 * 1024
"""The smallest ``state_bytes_max``. Below it, not even one value of the default maximum size would fit."""

SECONDS_MAX = 100.0 * 365 * 86_400
"""The largest duration in a setting: a hundred years, the longest that the event loop can wait."""

CONNECTIONS_MAX = 10_000
"""The default limit of clients' connections, mostly idle, at about 20 KB each."""

SHUTDOWN_DELAY_S_MAX: Final = 600
"""Longer than load balancers take to notice a failed check. A greater number is probably meant as milliseconds."""

COUNT_MAX = 2**63 - 1
"""The largest count of entries or bytes in a setting: that of a signed 64-bit integer."""

APPEND_BYTES_MIN, APPEND_BYTES_MAX = PROPOSAL_BYTES_MAX + 1024, 5 * 1024 * 1024
"""The range of ``append_bytes``: the largest proposal must fit, and an overshooting append must fit a 9 MiB frame."""

REST_DEFAULT = Address("127.0.0.1", 30000)
GOSSIP_DEFAULT = Address("127.0.0.1", 40000)
RAFT_DEFAULT = Address("127.0.0.1", 50000)


STABILIZATION_S: Final = {"local": 0.3, "lan": 2.0, "wan": 10.0}
"""The default ``stabilization_s`` by profile: about two probes, to notice flapping (locally the links show it)."""
REMOVE_FAILED_AFTER_S: Final = 86_400.0
"""A day, which is longer than repairs and reboots take. Removal within seconds would break a partitioned cluster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AutopilotOptions:
    """The delays after which the leader's autopilot gives a node a vote, and removes or replaces a failed node.

    ``stabilization_s``: how long a node must be alive without a break to get a vote. None: by gossip profile.
    ``remove_failed_after_s``: how long a node must be silent, under one leader, to lose its vote.
    ``replace_failed_after_s``: the same, until its replicas are rebuilt elsewhere. None: 5 minutes (local: 30 s).
    """

    stabilization_s: float | None = None
    remove_failed_after_s: float = REMOVE_FAILED_AFTER_S
    replace_failed_after_s: float | None = None

    def __post_init__(self) -> None:
        assert self.stabilization_s is None or self.stabilization_s >= 0, "stabilization_s must be 0 or more"
        assert self.replace_failed_after_s != 0, "replace_failed_after_s must be more than 0"
        assert self.remove_failed_after_s > 0, "remove_failed_after_s must be more than 0"


@dataclass(frozen=True, slots=True, kw_only=True)
class IntegrityOptions:
    """How often and how fast a running node checks its files and its state for damage."""

    scrub_interval_s: float = 3600.0
    """The pause between two scrubs (passes that reread and verify all files). Disks take months to go bad."""
    scrub_bytes_per_s: int = 4 * 1024 * 1024
    """The scrub's reading rate: a few per cent of the slowest disk, and a gigabyte in four minutes."""
    compare_interval_s: float = 30.0
    """The pause between two comparisons of state hashes with the other members. Each costs one request per member."""

    def __post_init__(self) -> None:
        for each in dataclasses.fields(self):
            assert getattr(self, each.name) > 0, f"{each.name} must be more than 0"


class Endpoint(NamedTuple):
    """The listening and the advertised address of one service. An advertised port of 0 stands for the bound port."""

    listen: Address
    advertise: Address

    def told(self, bound_port: int) -> Address:
        """Return the address to advertise, given the port that was bound."""
        return Address(self.advertise.host, self.advertise.port or bound_port)


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """One node's settings.

    ``join`` holds gossip addresses of members. A node with an empty data directory joins their cluster; a node with
    data only looks for its peers there. ``secret``, ``gossip_keyring`` and ``gossip_rpc_token`` are the contents of the
    files ``secret_file``, ``gossip_key`` and ``gossip_rpc_auth``.
    """

    id: str
    data_dir: Path
    rest: Address = REST_DEFAULT
    gossip: Address = GOSSIP_DEFAULT
    raft: Address = RAFT_DEFAULT
    advertise: str | None = None
    advertise_rest: Address | None = None
    advertise_gossip: Address | None = None
    advertise_raft: Address | None = None
    """The three advertised addresses. None: the host ``advertise`` if that is set, or else the listening address."""
    join: tuple[Address, ...] = ()
    initial_members: tuple[str, ...] = ()
    """The first of these nodes founds the cluster, once all of them run and none belongs to a cluster."""
    gossip_key: Path | None = None
    gossip_keyring: Keyring | None = None
    gossip_profile: str = "lan"
    gossip_label: str = ""
    gossip_rpc: Address | None = None
    """The address that serves ``serf ... -rpc-addr``. None disables it."""
    gossip_rpc_auth: Path | None = None
    gossip_rpc_token: str = field(default="", repr=False)
    secret_file: Path | None = None
    secret: bytes | None = field(default=None, repr=False)
    on_follower: str = "redirect"
    shutdown_delay: float = 0.0
    """For how many seconds a node that is to stop or leave fails ``/readyz``, and still serves."""
    connections_max: int = CONNECTIONS_MAX
    on_damage: str = "mend"
    """What a node with damaged data does: "mend" sets them aside and rejoins the cluster, "stop" refuses to run."""
    on_slow_leader: str = "transfer"
    """What a leader that is much slower than its followers does: "transfer" its leadership, or "stay"."""
    value_bytes_max: int | None = None
    """The cluster-wide size limit of a value. It can only raise the cluster's limit; None leaves that unchanged."""
    cors_origin: tuple[str, ...] = ()
    """The origins whose web pages may use this node from a browser. ``*`` allows all."""
    allowed_hosts: tuple[str, ...] = ()
    """The names allowed in a request's ``Host``, besides the advertised one and IP addresses. Empty allows all."""
    tls_cert: Path | None = None
    tls_key: Path | None = None
    tls_ca: Path | None = None
    plain_http: str = "allow"
    """Whether clients may speak HTTP without TLS to a node that has a certificate."""
    plain_peers: str = "refuse"
    """Whether a node that has a certificate accepts Raft links with nodes that have none."""
    token_file: Path | None = None
    anonymous: str = "refuse"
    """Whether requests without a token are served although tokens are configured."""
    probes: str = "open"
    """Whether ``/livez``, ``/readyz`` and ``/metrics`` need a token when other requests do."""
    state_bytes_max: int = field(default_factory=lambda: share_of_memory(STATE_SHARE))
    groups: Groups | None = None
    """The number of Raft groups. 0: chosen by the cluster's size. "per-node": one per node. None: unchanged."""
    replicas: int | None = None
    zone: str = ""
    log_level: str = "info"
    fault_port: int | None = None
    """The port at which tests inject faults into this node. None disables it."""
    raft_options: Options = field(default_factory=Options)
    autopilot: AutopilotOptions = field(default_factory=AutopilotOptions)
    integrity: IntegrityOptions = field(default_factory=IntegrityOptions)

    @property
    def replace_failed_after_s(self) -> float:
        """The configured delay, or its default. On real hosts that outlasts a reboot, so a reboot copies no data."""
        return self.autopilot.replace_failed_after_s or (30.0 if self.gossip_profile == "local" else 300.0)

    @property
    def stabilization_s(self) -> float:
        """The autopilot's stabilization time: as configured, or else the default of the gossip profile."""
        configured_s = self.autopilot.stabilization_s
        return STABILIZATION_S[self.gossip_profile] if configured_s is None else configured_s

    @property
    def endpoints(self) -> dict[str, Endpoint]:
        """The endpoints of ``rest``, ``gossip`` and ``raft``, by those names."""
        given = {
            "rest": (self.rest, self.advertise_rest),
            "gossip": (self.gossip, self.advertise_gossip),
            "raft": (self.raft, self.advertise_raft),
        }
        return {
            service: Endpoint(listen, advertised or Address(self.advertise or listen.host, 0))
            for service, (listen, advertised) in given.items()
        }

    @property
    def host_names(self) -> tuple[str, ...]:
        """The names allowed in ``Host``: ``allowed_hosts`` and the advertised REST host, or empty to allow all."""
        return (*self.allowed_hosts, host_in(str(self.endpoints["rest"].advertise))) if self.allowed_hosts else ()

    def validate(self) -> None:
        """Check the constraints between settings. Raises ``StartupError``."""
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
        for service, (listen, advertised) in self.endpoints.items():
            if is_wildcard(advertised.host):
                raise StartupError(
                    f"--{service} {listen} listens everywhere, but what others dial must name one host: add "
                    f"--advertise HOST, or --advertise-{service} HOST:PORT."
                )
            if listen.host == "0.0.0.0" and ":" in advertised.host:
                raise StartupError(
                    f"--{service} {listen} listens for IPv4 only, and others are told {advertised.host}: write "
                    f"--{service} [::]:{listen.port}."
                )
        _check_apart([(f"--advertise-{name}", each.told(each.listen.port)) for name, each in self.endpoints.items()])

    def remarks(self) -> list[str]:
        """Return warnings about valid but suspicious settings. They are not corrected, since all nodes must match."""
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
                "--cors-origin * lets every web page read and change all keys, if its browser can reach this node; "
                "name the allowed origins instead"
            )
        found += [
            f"--{service} {listen} is reached from this machine only, and others are told {advertised.host}: "
            f"unless a proxy stands there, write --{service} 0.0.0.0:{listen.port}"
            for service, (listen, advertised) in self.endpoints.items()
            if is_loopback(listen.host) and not is_loopback(advertised.host)
        ]
        return [*found, *self._exposures()]

    def _exposures(self) -> Iterator[str]:
        """Yield warnings about exposure to the network. They are not errors, as existing clusters must keep running."""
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
        """Return the settings for ``/status`` and the log, as JSON values. Secrets show only whether they are set."""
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
            "shutdown_delay": self.shutdown_delay,
            "connections_max": self.connections_max,
            "on_damage": self.on_damage,
            "on_slow_leader": self.on_slow_leader,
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
    """Merge the flags, the environment and the configuration file into a validated ``Config``.

    A flag that was not given is absent or None. Raises ``StartupError``.
    """
    given = {name: (_flag(name), value) for name, value in flags.items() if value not in (None, (), "")}
    from_environ = {
        name: (variable, environ[variable]) for name, variable in VARIABLES.items() if environ.get(variable)
    }
    file = {**from_environ, **given}.get("config")
    config_file = _path(*file) if file else None
    settings = {**(_read(config_file) if config_file else {}), **from_environ, **given}
    settings.pop("config", None)
    for name in sorted(settings.keys() - from_environ.keys() - given.keys()):  # Those that the file decides.
        where, value = settings[name]
        if _PARSE[name] in (_path, _directory) and not str(value).strip():
            raise StartupError(f"{where} {quoted(value)}: the path is empty. Write one; the working directory is '.'.")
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


# ---- Parsers of single settings. ``where`` names the flag, variable or file entry, for error messages.


def _name(where: str, value: Any) -> str:
    text = str(value).strip()
    if not NAME.fullmatch(text):
        raise StartupError(f"{where} {quoted(text)}: a node's name is 1 to 64 letters, digits, '_' or '-'.")
    return text


def _listed(value: Any) -> list[str]:
    """Split a repeated flag, an array or a comma-separated text into its parts."""
    texts: Sequence[Any] = value if isinstance(value, list | tuple) else [value]
    return [part.strip() for text in texts for part in str(text).split(",") if part.strip()]


def _initial_members(where: str, value: Any) -> tuple[str, ...]:
    names = tuple(_name(where, part) for part in _listed(value))
    if len(names) == 1 or len(set(names)) < len(names):
        raise StartupError(
            f"{where} {quoted(','.join(names))}: expected the --id of two nodes or more, each once, as in n1,n2,n3."
        )
    return names


def _addresses(where: str, value: Any) -> tuple[Address, ...]:
    addresses = tuple(address_setting(where, part) for part in _listed(value))
    if portless := [str(address) for address in addresses if not address.port]:
        raise StartupError(f"{where} {portless[0]!r}: the gossip address of a member, HOST:PORT, with its real port.")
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
        raise StartupError(f"{where} {quoted(text)}: a port, and no host: it is open on 127.0.0.1 only.")
    return int(text)


def _value_bytes_max(where: str, value: Any) -> int:
    text = str(value).strip()
    if not (text.isascii() and text.isdecimal() and VALUE_BYTES_MAX <= int(text[:12]) <= VALUE_BYTES_MOST):
        raise StartupError(
            f"{where} {quoted(text)}: expected a number of bytes from {VALUE_BYTES_MAX}, which is always allowed, to "
            f"{VALUE_BYTES_MOST}, which one entry of the log holds."
        )
    return int(text)


def _groups(where: str, value: Any) -> Groups:
    text = str(value).strip()
    if text == PER_NODE:
        return PER_NODE
    if text not in ("auto", *map(str, range(1, GROUPS_MAX + 1))):
        raise StartupError(f"{where} {quoted(text)}: expected per-node, auto, or a number from 1 to {GROUPS_MAX}.")
    return AUTO if text == "auto" else int(text)


def _replicas(where: str, value: Any) -> int:
    text = str(value).strip()
    if text not in map(str, range(1, REPLICAS_MAX + 1)):
        raise StartupError(f"{where} {quoted(text)}: expected a number from 1 to {REPLICAS_MAX}; 3 and 5 are usual.")
    return int(text)


def _shutdown_delay(where: str, value: Any) -> float:
    if not 0 <= (delay_s := seconds_in(str(value))) <= SHUTDOWN_DELAY_S_MAX:
        raise StartupError(
            f"{where} {quoted(value)}: expected 0 to {SHUTDOWN_DELAY_S_MAX} seconds, written as {TIMES}."
        )
    return delay_s


def _connections_max(where: str, value: Any) -> int:
    if (count := int(_number(where, value, whole=True))) < 1:
        raise StartupError(f"{where} {quoted(value)}: expected at least 1.")
    return count


def _zone(where: str, value: Any) -> str:
    text = str(value).strip()
    if not re.fullmatch(r"[\w.:/-]{0,253}", text):
        raise StartupError(f"{where} {quoted(text)}: expected the name of a host, a rack or a site, without spaces.")
    return text


def _state_bytes_max(where: str, value: Any) -> int:
    """Parse a size, or a share of the memory such as ``40%``."""
    text = str(value).strip()
    if share := re.fullmatch(r"([0-9]{1,3})\s*%", text):
        if 0 < int(share[1]) <= 100:
            return share_of_memory(int(share[1]) / 100)
    elif (size_bytes := parse_size(text)) is not None and size_bytes >= STATE_BYTES_LEAST:
        return size_bytes
    raise StartupError(
        f"{where} {quoted(text)}: expected a share of this machine's memory, such as 33%, or a size from "
        f"{format_size(STATE_BYTES_LEAST)} on, such as 2GiB."
    )


def _path(where: str, value: Any) -> Path:
    return expand_home(_path_text(where, value))


def _path_text(where: str, value: Any) -> str:
    """Return a path's text, stripped of white space such as the Windows line end that a script leaves in a variable. A
    path that exists under the unstripped name is kept as it is, because it may hold a node's data.
    """
    if not isinstance(value, str | Path) or "\0" in str(value):
        raise StartupError(f"{where} {quoted(value)}: expected a path.")
    return str(value) if os.path.exists(expand_home(str(value))) else str(value).strip()


def _directory(where: str, value: Any, config_file: Path | None = None) -> Path:
    path = data_directory(where, _path_text(where, value), config_file)
    if os.path.exists(path) and not path.is_dir():
        raise StartupError(f"{where} {path}: this is not a directory.")
    return path


def _label(where: str, value: Any) -> str:
    text = str(value)
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise StartupError(f"{where} {quoted(text)}: this is not UTF-8.") from None
    if size > LABEL_BYTES_MAX:
        raise StartupError(f"{where} {quoted(text)}: at most {LABEL_BYTES_MAX} bytes.")
    return text


def _one_of(*choices: str) -> Callable[[str, Any], str]:
    def parse(where: str, value: Any) -> str:
        text = str(value).strip().lower()
        if text not in choices:
            raise StartupError(f"{where} {quoted(value)}: expected one of {', '.join(choices)}.")
        return text

    return parse


def _table(options: type[T]) -> Callable[[str, Any], T]:
    whole = {each.name: each.type == "int" for each in dataclasses.fields(options)}  # type: ignore[arg-type]

    def parse(where: str, value: Any) -> T:
        if not isinstance(value, dict):
            raise StartupError(
                f"{where} {quoted(value)}: these settings stand in a table of the file that --config names."
            )
        if unknown := [name for name in value if name not in whole]:
            raise StartupError(f"{where}: unknown setting {unknown[0]!r}; known: {', '.join(sorted(whole))}.")
        numbers = {name: _number(f"{where} {name}", one, whole=whole[name]) for name, one in value.items()}
        try:
            return options(**numbers)
        except AssertionError as error:
            raise StartupError(f"{where}: {error}.") from None

    return parse


def _number(where: str, value: Any, *, whole: bool) -> float:
    """Parse a number or its text. ``whole``: it must be an integer (bytes or entries), unlike seconds or shares."""
    is_time = where.endswith("_s") and not where.endswith("_per_s")
    try:
        number = value if isinstance(value, int) else seconds_in(str(value)) if is_time else float(value)
        fits = 0 <= number <= (COUNT_MAX if whole else SECONDS_MAX) and not isinstance(value, bool)
    except (TypeError, ValueError):
        fits = False
    if fits and whole:
        fits = number == int(number)
    if not fits:
        expected = "a whole number from 0 on" if whole else f"a number from 0 to {SECONDS_MAX:.0f}"
        forms = f"written as {TIMES}" if is_time else f"such as {'1000' if whole else '0.5'}"
        raise StartupError(f"{where} = {quoted(value)}: expected {expected}, {forms}.")
    return int(number) if whole else float(number)


def _raft_options(where: str, value: Any) -> Options:
    """Parse the Raft options, and clamp the sizes of appends, the window and snapshot chunks to workable values."""
    options = _table(Options)(where, value)
    if "checkpoint_entries" in value and "checkpoint_scaling" not in value:
        options = replace(options, checkpoint_scaling=0.0)
    if "catch_up_bytes" in value and "catch_up_bytes_min" not in value:
        options = replace(options, catch_up_bytes_min=options.catch_up_bytes)
    append_bytes = min(max(options.append_bytes, APPEND_BYTES_MIN), APPEND_BYTES_MAX)
    return replace(
        options,
        append_bytes=append_bytes,
        window_bytes=max(options.window_bytes, append_bytes),
        snapshot_chunk_bytes=min(max(options.snapshot_chunk_bytes, 1), APPEND_BYTES_MAX),
    )


def _autopilot(where: str, value: Any) -> AutopilotOptions:
    """Parse the autopilot's options. ``remove_failed_after_s = inf`` means that failed nodes are never removed."""
    if isinstance(value, dict) and value.get("remove_failed_after_s") == math.inf:
        value = {**value, "remove_failed_after_s": SECONDS_MAX}
    return _table(AutopilotOptions)(where, value)


def _read(path: Path) -> dict[str, tuple[str, Any]]:
    """Read the TOML file, and return setting → (its location for error messages, its value)."""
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
    "rest": address_setting,
    "gossip": address_setting,
    "raft": address_setting,
    "advertise": advertised_host,
    "advertise_rest": advertised_address,
    "advertise_gossip": advertised_address,
    "advertise_raft": advertised_address,
    "initial_members": _initial_members,
    "join": _addresses,
    "gossip_key": _path,
    "gossip_profile": _one_of(*PROFILES),
    "gossip_label": _label,
    "gossip_rpc": rpc_address,
    "gossip_rpc_auth": _path,
    "secret_file": _path,
    "on_follower": _one_of("redirect", "forward"),
    "shutdown_delay": _shutdown_delay,
    "connections_max": _connections_max,
    "on_damage": _one_of("mend", "stop"),
    "on_slow_leader": _one_of("transfer", "stay"),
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
"""Setting → the parser of its text or TOML value."""

VARIABLES = {name: f"DKV_{name.upper()}" for name in (*_PARSE, "config")}
"""Setting → its environment variable."""
