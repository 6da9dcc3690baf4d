"""Reads a set-up file: a cluster's options, its first data and the user's services, in TOML.

``up``, ``measure``, Locust and the pytest fixture all use ``read``. It checks the whole file, so that nothing starts
from a wrong one.
"""

import os
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
lazy import tomllib

from dkv.notation import TIMES_WITH_UNIT, quoted, seconds_in
from dkv.runtime.user_files import expand_home
from dkv_harness.cluster.configuration import ports, roster
from dkv_harness.cluster.configuration.conditions import parse_cpu, parse_delay
from dkv_harness.cluster.configuration.layout import Layout, parse_zones
from dkv_harness.cluster.configuration.service import PORT_VARIABLE, Service
from dkv_harness.cluster.configuration.spec import DKV, OF_UP, ClusterSpec, flag_of, words_of
from dkv_harness.cluster.definitions.arguments import APPLICATION, is_service_name
from dkv_harness.errors import HarnessError, UsageError, explained
from dkv_harness.history.text import NoText, decoded
from dkv_harness.runtime import masking

BYTES_MAX = 1 << 20
"""The maximum size of a set-up file. A real one has under a kilobyte, so a larger file was named by mistake."""
SERVICES_MAX = 32
"""The most services of one cluster. Each has a link to every node, and a row in each table."""
READY_S_MAX = 3_600
IMPORT = "import"
SERVICES = "services"
KEYS = {flag_of(name).removeprefix("--"): name for name in OF_UP}
"""Maps each key that describes the cluster to its option of ``ClusterSpec``."""
SERVICE_KEYS = ("command", "ready", "ready-timeout", "env")
_SECRET_NAME = re.compile(r"SECRET|CREDENTIAL|(^|_)(PASS|PWD|KEY|PASSPHRASE)$", re.IGNORECASE)
"""The names of variables that hold secrets, besides those that ``masking`` knows of options."""


@dataclass(frozen=True, slots=True)
class SetupFile:
    """The contents of a set-up file. The default is what a command has if no file is named.

    ``options`` has the cluster's options by the names that ``ClusterSpec.of`` takes.
    """

    path: Path | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    import_file: Path | None = None
    services: tuple[Service, ...] = ()

    @property
    def service_names(self) -> list[str]:
        return [service.name for service in self.services]

    def spec(self, given: Mapping[str, Any], **defaults: Any) -> ClusterSpec:
        """Return the cluster to start. Raises UsageError.

        An option in ``given`` overrides the file unless it is None, and the file overrides ``defaults``.
        """
        overrides = {name: value for name, value in given.items() if value is not None}
        spec = ClusterSpec.of({**defaults, **self.options, **overrides})
        if spec.system != DKV and (self.services or self.import_file):
            raise UsageError(f"{self.path}: `{SERVICES}` and `{IMPORT}` are for dkv, not for {spec.system}")
        return spec


NO_FILE = SetupFile()


def read(name: str | os.PathLike[str] | None) -> SetupFile:
    """Read the set-up file of this name, if one is named. Raises UsageError, with the wrong line or key."""
    if name is None:
        return NO_FILE
    path = expand_home(os.fspath(name)).absolute()
    try:
        with path.open("rb") as file:
            content = file.read(BYTES_MAX + 1)
        if len(content) > BYTES_MAX:
            raise ValueError(f"a set-up file has at most {BYTES_MAX >> 20} MiB")
        return _checked(tomllib.loads(decoded(content)), path)
    except OSError as error:
        raise UsageError(f"the set-up file cannot be read: {explained(error)}") from error
    except (NoText, ValueError, RecursionError) as error:
        raise UsageError(masking.masked(f"{name}: {error}; nothing was started")) from error


def _checked(document: dict[str, Any], path: Path) -> SetupFile:
    folder = path.parent
    _refuse_unknown(document, [*KEYS, IMPORT, SERVICES], "")
    options: dict[str, Any] = {}
    for key in filter(KEYS.__contains__, document):
        with _about(key):
            options[KEYS[key]] = _OPTIONS.get(KEYS[key], _switch)(document[key])
    if "node_command" in options:
        options["node_command"] = _with_paths_in(folder, options["node_command"])
    with _about(IMPORT):
        import_file = _existing_file(folder, document[IMPORT]) if IMPORT in document else None
    with _about(SERVICES):
        tables = _of_type(document.get(SERVICES, {}), dict, "a table for each service, such as [services.shop]")
        if len(tables) > SERVICES_MAX:
            raise ValueError(f"expected at most {SERVICES_MAX} services")
    services = tuple(_service(name, table, folder) for name, table in tables.items())
    return SetupFile(path, options, import_file, services)


def _service(name: str, table: object, folder: Path) -> Service:
    where = f"{SERVICES}.{name}."
    with _about(f"{SERVICES}.{name if APPLICATION.fits(name) else quoted(name)}"):
        if not is_service_name(name):
            raise ValueError(
                "a service's name has up to 40 letters, digits, - and _, with a letter first, and is not that of a "
                "node (n1) or a role (leader, all)"
            )
        table = _of_type(table, dict, "a table, such as [services.shop]")
    _refuse_unknown(table, SERVICE_KEYS, where)
    with _about(f"{where}command"):
        command = _text(table.get("command", ""), "gunicorn app:app")
        if "\N{NO-BREAK SPACE}" in command:
            raise ValueError("it has a no-break space, as text from a web page may: type ordinary spaces")
        masking.hide_arguments([command, *command.split()])
    more: dict[str, Any] = {}
    if "ready" in table:
        with _about(f"{where}ready"):
            more["ready"] = _http_path(table["ready"])
    if "ready-timeout" in table:
        with _about(f"{where}ready-timeout"):
            more["ready_timeout_s"] = _ready_timeout_s(table["ready-timeout"])
    with _about(f"{where}env"):
        variables = _of_type(table.get("env", {}), dict, 'a table, such as { WORKERS = "2" }')
    env = {}
    for variable, value in variables.items():
        with _about(f"{where}env.{variable}"):
            env[variable] = _variable(variable, value)
    return Service(name=name, command=command, folder=str(folder), env=env, **more)


@contextmanager
def _about(key: str) -> Iterator[None]:
    """Name ``key`` in an error that the block raises."""
    try:
        yield
    except (ValueError, HarnessError) as error:
        raise ValueError(f"{key}: {error}") from error


def _refuse_unknown(table: Mapping[str, Any], known: Collection[str], where: str) -> None:
    for key in table:
        if key in known:
            continue
        advice = f"the keys are {', '.join(known)}"
        if where and key in (*KEYS, IMPORT):
            advice = "it describes the cluster, so move it above the first [services.…]"
        raise ValueError(f"{quoted(where + key)} is an unknown key: {advice}")


def _of_type[T](value: object, kind: type[T], expected: str) -> T:
    if not isinstance(value, kind) or isinstance(value, bool) != (kind is bool):
        raise ValueError(f"expected {expected}")  # The value may be a secret.
    return value


def _switch(value: object) -> bool:
    return _of_type(value, bool, "true or false, without quotes")


def _number(value: object) -> int:
    return _of_type(value, int, "a whole number, without quotes")


def _text(value: object, example: str) -> str:
    if not isinstance(value, str) or not value.strip() or "\0" in value:
        raise ValueError(f'expected a text in quotes, such as "{example}"')
    return value


def _nodes(value: object) -> int:
    count = _number(value)
    roster.check_count(count)
    return count


def _port_offset(value: object) -> int:
    offset = _number(value)
    ports.offsets(offset)  # Raises for an offset that is out of range.
    return offset


def _groups(value: object) -> int | str | None:
    return Layout(groups=value if isinstance(value, str) else _number(value)).groups


def _zones(value: object) -> tuple[str, ...]:
    if isinstance(value, str):
        return Layout(zones=parse_zones(value)).zones
    names = _of_type(value, list, 'a list of names, such as ["a", "b", "c"]')
    return Layout(zones=tuple(_text(name, "a") for name in names)).zones


def _node_command(value: object) -> str:
    command = _text(value, "/opt/dkv/bin/dkv serve")
    masking.hide_arguments(words_of(command))
    return command


_OPTIONS: dict[str, Callable[[Any], object]] = {
    "system": lambda value: _text(value, "etcd"),
    "nodes": _nodes,
    "groups": _groups,
    "replicas": lambda value: Layout(replicas=_number(value)).replicas,
    "zones": _zones,
    "node_command": _node_command,
    "port_offset": _port_offset,
    "round_trip_s": lambda value: parse_delay(str(value)),
    "flush_s": lambda value: parse_delay(str(value)),
    "cpu": lambda value: parse_cpu(str(value)),
}
"""The functions that check and convert the options' values. Every other option is true or false."""


def _with_paths_in(folder: Path, command: str) -> str:
    """Make the files that a node's command names absolute, because the nodes do not run in the file's folder."""

    def absolute(word: str) -> str:
        flag, equals, name = word.rpartition("=")
        return f"{flag}{equals}{folder / name}" if os.path.isfile(folder / name) else word

    program, *arguments = words_of(command)
    return shlex.join([str(folder / program) if "/" in program else program, *map(absolute, arguments)])


def _existing_file(folder: Path, value: object) -> Path:
    path = folder / os.path.expanduser(_text(value, "seed.jsonl"))
    if not os.path.isfile(path):
        raise ValueError(f"there is no file {path}")
    return path


def _http_path(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"/[!-~]*", value):
        raise ValueError('expected the path of a URL on the service\'s port, such as "/healthz"')
    return value


def _ready_timeout_s(value: object) -> float:
    timeout_s = seconds_in(str(value))
    if not 0 < timeout_s <= READY_S_MAX:
        raise ValueError(f"expected a time of up to 1h, written as {TIMES_WITH_UNIT}")
    return timeout_s


def _variable(name: str, value: object) -> str:
    if name == PORT_VARIABLE:
        raise ValueError(f"the testbed chooses a free port: let the service listen on ${PORT_VARIABLE}")
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
        raise ValueError("a variable's name has only letters, digits and _")
    if type(value) not in (str, int) or "\0" in str(value):
        raise ValueError('expected a text in quotes, such as "1"')
    is_long = len(str(value)) >= masking.SHORT_CHARACTERS  # Otherwise it may be a setting, as in SECRET_TTL.
    masking.hide_option([name], str(value), is_secret=is_long and _SECRET_NAME.search(name) is not None)
    return str(value)
