"""``RunFiles`` writes an experiment's directory: first the plan, then the records as they arrive, last the verdict.

``chaos --replay``, ``--shrink`` and ``--seeds`` read it back with the ``load_`` functions.
"""

import platform
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

import dkv
from dkv_harness.cluster.configuration.spec import ClusterSpec
from dkv_harness.cluster.processes.builds import part
from dkv_harness.errors import UsageError
from dkv_harness.faults.plan import plan as plans
from dkv_harness.faults.plan.plan import Plan, PlannedOperation
from dkv_harness.history.events import Event, Header
from dkv_harness.history.files import Writer
from dkv_harness.history.records import FaultRecord, LogSizes, NodeSample, Verdict
from dkv_harness.history.text import NoText, clean
from dkv_harness.runtime.masking import hide_arguments, masked

MANIFEST = "manifest.json"
PLAN = "plan.json"
OPERATIONS = "operations.jsonl"
HISTORY = "history.jsonl"
FAULTS = "faults.jsonl"
NODES = "nodes.jsonl"
VERDICT = "verdict.json"
CLUSTER = "cluster"
LOGS = "logs.jsonl"


@dataclass(frozen=True)
class Manifest:
    """The contents of manifest.json: how, where and with which software a run was started.

    ``network`` says what injects link faults: "kernel", or "hook" for the fault injection built into the nodes.
    ``versions`` has the version of each program involved. ``again`` is the command that repeats the run, if that is not
    ``chaos --replay``.

    ``cluster`` holds the cluster's options, which the JSON file stores as top-level fields. ``cluster`` and ``backups``
    are stored here and not in plan.json, because they do not affect the faults and operations that the seed generates.
    """

    versions: dict[str, str]
    git: str
    command: str
    seed: int
    system: str
    nodes: tuple[str, ...]
    network: str
    host: dict[str, Any]
    began: str
    cluster: ClusterSpec = field(default_factory=ClusterSpec)
    again: str = ""
    promise: str | None = None
    """The consistency level that the run is checked against, if the user named one."""
    backups: int = 0
    started_in: str | None = None
    """The working directory of the run. It is recorded only if the user's node command or adapter may depend on it."""
    flood: str | None = None
    """The flood (background load of costly requests) that runs alongside the clients, such as ``batches 256``."""
    fingerprint: str = ""
    """A hash of the programs under test. It is set if the run is one of a series of seeds (``--seeds``).

    It shows whether a stored verdict was obtained with the same programs as the current ones.
    """


def new_manifest(
    plan: Plan, cluster: ClusterSpec, versions: Mapping[str, str] | None = None, **fields: Any
) -> Manifest:
    """Return the manifest of a run that begins now. ``versions`` and ``fields`` are added to the defaults."""
    fields = {"network": "hook", **part(["dkv-harness"]), **fields}
    commands = {name: fields[name] for name in ("command", "again") if fields.get(name)}
    hide_arguments([cluster.node_command or "", *commands.values()])
    fields |= {name: masked(command) for name, command in commands.items()}
    return Manifest(
        versions={"dkv": dkv.BUILD, "python": platform.python_version(), **(versions or {})},
        cluster=replace(cluster, node_command=cluster.node_command and masked(cluster.node_command)),
        seed=plan.seed,
        system=plan.system,
        nodes=tuple(f"n{number}" for number in range(1, plan.nodes + 1)),
        **fields,
    )


class RunFiles:
    """Writes the files of one run's directory.

    Lines are buffered until ``flush``, which is called after each poll of the nodes. A run that is killed leaves at
    most a torn last line.
    """

    def __init__(self, path: Path, manifest: Manifest, plan: Plan, operations: list[PlannedOperation]) -> None:
        self.path = path
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise UsageError(f"{path} cannot be a run's directory: {error.strerror}") from error
        if any((path / name).exists() for name in (PLAN, HISTORY)):
            raise UsageError(f"{path} holds a run already: give --out another directory")
        (path / MANIFEST).write_bytes(_pretty(_flat(manifest)))
        (path / PLAN).write_bytes(plans.to_json(plan))
        (path / OPERATIONS).write_bytes(plans.to_lines(operations))
        self.header = Header(workload=plan.model, system=plan.system, seed=plan.seed)
        self._history = Writer(path / HISTORY, self.header)
        self._faults = (path / FAULTS).open("wb")
        self._nodes = (path / NODES).open("wb")
        self._logs = (path / LOGS).open("wb")
        self._encoder = msgspec.json.Encoder()

    @property
    def cluster(self) -> Path:
        """The subdirectory with the nodes' data and logs."""
        return self.path / CLUSTER

    def event(self, event: Event) -> None:
        self._history.write(event)

    def fault(self, record: FaultRecord) -> None:
        self._faults.write(self._encoder.encode(record) + b"\n")

    def sample(self, sample: NodeSample) -> None:
        self._nodes.write(self._encoder.encode(sample) + b"\n")

    def samples(self) -> Iterator[NodeSample]:
        """Read back the samples that were recorded so far."""
        self._nodes.flush()
        with (self.path / NODES).open("rb") as lines:
            for line in lines:
                yield msgspec.json.decode(line, type=NodeSample)

    def log_sizes(self, sizes: LogSizes) -> None:
        self._logs.write(self._encoder.encode(sizes) + b"\n")

    def flush(self) -> None:
        self._history.flush()
        self._faults.flush()
        self._nodes.flush()
        self._logs.flush()

    def verdict(self, verdict: Verdict) -> None:
        """Write the verdict so far, and flush the records that it is based on."""
        (self.path / VERDICT).write_bytes(_pretty(verdict))
        self.flush()

    def close(self) -> None:
        """Close the files. Idempotent."""
        self._history.close()
        self._faults.close()
        self._nodes.close()
        self._logs.close()


def load_plan(path: Path) -> tuple[Plan, list[PlannedOperation]]:
    """Load the plan and the exact list of operations from a run's directory. Raises UsageError."""
    try:
        plan = plans.from_json((path / PLAN).read_bytes())
        return plan, plans.from_lines((path / OPERATIONS).read_bytes(), plan.operations)
    except FileNotFoundError as error:
        raise UsageError(f"{path} is not the directory of a run: it has no {Path(error.filename).name}") from None


def load_verdict(path: Path) -> Verdict | None:
    """Load a run's verdict, or return None if the run was never judged."""
    return _document(path / VERDICT, Verdict)


def load_manifest(path: Path) -> Manifest | None:
    """Load a run's manifest, or return None if it has none."""
    if (flat := _document(path / MANIFEST, dict[str, Any])) is None:
        return None
    try:
        cluster = msgspec.convert({**flat, "nodes": None, "layout": {"groups": 1, **flat}}, ClusterSpec, strict=False)
        return replace(msgspec.convert(flat, Manifest, strict=False), cluster=cluster)
    except msgspec.ValidationError as error:
        raise UsageError(f"{path / MANIFEST} cannot be read: {error}") from None


def _flat(manifest: Manifest) -> dict[str, Any]:
    own = {name: value for name, value in vars(manifest).items() if name != "cluster"}
    return own | manifest.cluster.recorded


def _document[T](path: Path, kind: type[T]) -> T | None:
    """Decode a JSON file in any supported encoding. None if it is missing; raises UsageError if it is malformed."""
    try:
        return msgspec.json.decode(clean(path.read_bytes()), type=kind, strict=False)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, NoText) as error:
        raise UsageError(f"{path} cannot be read: {error}") from None


def _pretty(value: Any) -> bytes:
    return msgspec.json.format(msgspec.json.encode(value), indent=1) + b"\n"
