"""The files of a benchmark run: a manifest, samples, figures, event rows, and a load test's result record.

``RunFiles`` writes them, and ``read`` loads them, even if the run was interrupted. A run has one or more parts: each
``bench --into`` adds a part to an existing run.
"""

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from dkv_harness.errors import Refused
from dkv_harness.results import event_documents
from dkv_harness.results.event_documents import Document
from dkv_harness.results.kept_events import EventRow
from dkv_harness.results.measurements import CPU_MODEL, EventList, Figure, Sample, Source
from dkv_harness.results.record import Result, SearchStep

CONTINUED = "continued"
"""The key in a manifest that lists the manifests of all parts after the first."""


def check_same(first: Mapping[str, Any], later: Mapping[str, Any]) -> None:
    """Raise Refused unless the manifests ``first`` and ``later`` name the same commit, machine and conditions."""
    for what, one, other in (
        ("of another commit", first.get("git"), later["git"]),
        ("of another machine", machine(first), machine(later)),
        ("under other conditions", first.get("conditions") or "none", later.get("conditions") or "none"),
    ):
        if one != other:
            raise Refused(
                f"the existing run is {what} ({one}; this is {other}): the results would not be comparable. Start a "
                "new run with --out"
            )


def machine(manifest: Mapping[str, Any]) -> Any:
    """Return a manifest's ``host`` without what does not identify the machine: its load, and the CPU's model.

    Older runs lack the model, and it can change between two jobs on one kind of runner.
    """
    host = manifest.get("host", {})
    if not isinstance(host, dict):
        return host
    return {name: value for name, value in host.items() if name not in ("load_average_before", CPU_MODEL)}


MANIFEST = "manifest.json"
SAMPLES = "samples.jsonl"
FIGURES = "figures.jsonl"
SOURCES = "figure-samples.jsonl"
EVENT_ROWS = "event-rows.jsonl"
RESULT = "result.json"
STEPS = "steps.jsonl"
"""The file that lists the steps of ``--dkv-find-limit``. Each step is appended when it ends."""


@dataclass(frozen=True, slots=True)
class Recording:
    """A run as it was read from its directory, whose name is ``name``."""

    name: str
    manifest: Mapping[str, Any]
    samples: tuple[Sample, ...]
    figures: tuple[Figure, ...]
    events: tuple[EventRow, ...] = ()
    results: tuple[Result, ...] = ()
    """The result of a load test, or one result for each round of ``measure``.

    It is empty for ``bench``, and for runs of versions before 0.13.
    """
    sources: tuple[Source, ...] = ()

    @property
    def parts(self) -> Sequence[Mapping[str, Any]]:
        """The manifest of each part of the run."""
        return [self.manifest, *self.manifest.get(CONTINUED, ())]

    @property
    def processors(self) -> int | None:
        """The number of the host's processors, if the manifest has it."""
        host = self.manifest.get("host")
        count = host.get("processors", host.get("cores")) if isinstance(host, dict) else None
        return count if isinstance(count, int) else None

    @property
    def cpu_model(self) -> str:
        """The model of the host's CPU, or "" if the manifest lacks it."""
        host = self.manifest.get("host")
        return str(host.get(CPU_MODEL, "")) if isinstance(host, dict) else ""

    @property
    def is_load_test(self) -> bool:
        return self.manifest.get("kind") == "locust"

    @property
    def seed(self) -> int:
        """The random seed for the summary's bootstrap intervals; 0 if the manifest has none."""
        seed = self.manifest.get("seed")
        return seed if isinstance(seed, int) else 0


def read(run_directory: Path) -> Recording:
    """Read a benchmark's directory. Raises Refused for any other directory, and for duplicate or invalid lines."""
    names = (SAMPLES, FIGURES, SOURCES, EVENT_ROWS, RESULT)
    files = {name: path.read_bytes() for name in names if (path := run_directory / name).is_file()}
    if not files:
        raise Refused(f"{run_directory} is not a benchmark directory: it has neither {SAMPLES} nor {FIGURES}")
    path = run_directory / MANIFEST
    try:
        # Users edit the manifest to add a title or a question. Unlike msgspec, ``json`` accepts what editors may write,
        # such as a byte order mark.
        manifest = msgspec.convert(json.loads(path.read_bytes()), dict[str, Any]) if path.is_file() else {}
        samples = lines(files.get(SAMPLES, b""), Sample)
        figures = lines(files.get(FIGURES, b""), Figure)
        sources = lines(files.get(SOURCES, b""), Source)
        events = tuple(map(_event_row, lines(files.get(EVENT_ROWS, b""), _EventLine)))
        results = (decode_result(files[RESULT]),) if RESULT in files else ()
    except (msgspec.MsgspecError, ValueError) as error:
        raise Refused(f"{run_directory} cannot be read: {str(error).rstrip('.')}. Nothing was written.") from error
    _refuse_twice(samples)
    load = results[0].load if results else None
    if load and not load.observed.kv_classes:  # Before 0.17, such a test's cell had the defaults of the flags.
        samples = tuple(msgspec.structs.replace(sample, cell=sample.cell.without_keys()) for sample in samples)
    return Recording(run_directory.resolve().name, manifest, samples, figures, events, results, sources)


class _EventLine(msgspec.Struct):
    events: EventList
    system: str
    round: int
    cost: Document


def _event_row(line: _EventLine) -> EventRow:
    number = msgspec.convert(line.cost.get("number"), int)
    return EventRow(line.events, line.system, line.round, number, event_documents.from_whole(line.cost))


def _event_line(row: EventRow) -> _EventLine:
    return _EventLine(row.events, row.system, row.round, event_documents.whole(row.number, row.cost, row.zero_s))


def encode_result(result: Result) -> bytes:
    """Return the content of ``result.json``."""
    events = {
        "events": [*map(event_documents.short, result.events)],
        "undisturbed": result.undisturbed and event_documents.short(result.undisturbed),
    }
    return msgspec.json.encode(msgspec.structs.asdict(result) | events) + b"\n"


class _ResultEvents(msgspec.Struct):
    events: tuple[Document, ...] = ()
    undisturbed: Document | None = None


def decode_result(data: bytes) -> Result:
    """Read the content of ``result.json``. Raises msgspec.MsgspecError."""
    document = msgspec.json.decode(data, type=Document)
    kept = msgspec.convert(document, _ResultEvents)
    return msgspec.structs.replace(
        msgspec.convert(document | {"events": (), "undisturbed": None}, Result, str_keys=True),
        events=tuple(map(event_documents.from_short, kept.events)),
        undisturbed=event_documents.from_short(kept.undisturbed) if kept.undisturbed else None,
    )


def add_step(run_directory: Path, step: SearchStep) -> None:
    """Append a step of a running search. Raises Refused."""
    with _writing(run_directory):
        run_directory.mkdir(exist_ok=True)
        with (run_directory / STEPS).open("ab") as file:
            file.write(msgspec.json.encode(step) + b"\n")


class NewSteps:
    """Reads the steps that a running ``--dkv-find-limit`` search appends to its file, and returns each step
    only once.
    """

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / STEPS
        self._read_bytes = 0

    def take(self) -> tuple[SearchStep, ...]:
        if not self._path.exists():
            return ()
        with self._path.open("rb") as file:
            file.seek(self._read_bytes)
            data = file.read()
        self._read_bytes += data.rfind(b"\n") + 1
        return lines(data, SearchStep)


def lines[Line](data: bytes, kind: type[Line]) -> tuple[Line, ...]:
    """Decode JSON lines. An unfinished last line is left out."""
    whole = data[: data.rfind(b"\n") + 1]
    decoder = msgspec.json.Decoder(kind)
    return tuple(decoder.decode(line) for line in whole.splitlines() if line.strip())


def _refuse_twice(samples: tuple[Sample, ...]) -> None:
    """Raise Refused if a system has two samples for one cell and round, since ratios could not be paired."""
    seen: set[tuple[object, ...]] = set()
    for sample in samples:
        place = (sample.cell, sample.system, sample.round)
        if place in seen:
            raise Refused(
                f"{SAMPLES} has round {sample.round} of {sample.system} twice for {sample.cell}: were two runs written "
                "into one directory? Give each its own."
            )
        seen.add(place)


NODES = "nodes"
"""The subdirectory for the data of the clusters under test. It is deleted after a successful run."""


class RunFiles:
    """Writes a run's files while it is in progress, so that the measurements survive however the run ends.

    A run has several parts if ``bench --into`` has continued it. ``manifest`` describes the current part, and the
    methods ``note`` and ``add`` extend it. ``earlier`` is the existing run in ``path`` that is being continued. If it
    is None, ``path`` must not hold a run yet. ``taken`` lists the rounds for which ``earlier`` already has samples, and
    ``taken_events`` those for which it has events.

    New ``Figure`` records get higher round numbers than those in ``earlier``. The reason is that figures with the same
    round number are compared with each other, so they must come from the same part.
    """

    def __init__(self, path: Path, manifest: dict[str, Any], earlier: Recording | None = None) -> None:
        if earlier is None and any((path / name).exists() for name in (MANIFEST, SAMPLES, FIGURES)):
            raise Refused(
                f"{path} holds a run already, which would be mixed with this one: choose another --out, or add to it "
                "with --into"
            )
        self.path = path
        self._part = manifest
        self._manifest = manifest
        samples, figures = (earlier.samples, earlier.figures) if earlier else ((), ())
        if earlier is not None:
            check_same(earlier.manifest, manifest)
            self._manifest = {**earlier.manifest, CONTINUED: [*earlier.manifest.get(CONTINUED, ()), manifest]}
        self._number = 1 + len(self._manifest.get(CONTINUED, ()))
        self.taken = frozenset((sample.system, sample.cell, sample.round) for sample in samples)
        events = earlier.events if earlier else ()
        self.taken_events = frozenset((row.events, row.system, row.round) for row in events)
        self._rounds: dict[str, int] = {}
        for figure in figures:
            self._rounds[figure.name] = max(figure.round, self._rounds.get(figure.name, 0))
        with _writing(path):
            path.mkdir(parents=True, exist_ok=True)
            for name in (SAMPLES, FIGURES):
                (path / name).touch()  # so that --into can continue even a run that measured nothing
                _drop_unfinished_line(path / name)
            if (path / SOURCES).exists():
                _drop_unfinished_line(path / SOURCES)
        self._save()

    @property
    def nodes(self) -> Path:
        """The directory in which each cluster under test has a subdirectory."""
        return self.path / NODES

    def sample(self, sample: Sample) -> None:
        """Append a sample."""
        self._append(SAMPLES, msgspec.structs.replace(sample, part=self._number))

    def figure(self, figure: Figure) -> None:
        """Append a figure."""
        number = figure.round + self._rounds.get(figure.name, 0)
        self._append(FIGURES, msgspec.structs.replace(figure, round=number, part=self._number))

    def source(self, load: str, sample: Sample) -> None:
        """Append the sample from which the ``Figure`` values of the load named ``load`` were computed."""
        self._append(SOURCES, Source(load, msgspec.structs.replace(sample, part=self._number)))

    def events(self, rows: Sequence[EventRow]) -> None:
        """Add the event rows of one round atomically, so that ``taken_events`` lists only complete rounds."""
        path = self.path / EVENT_ROWS
        with _writing(path):
            earlier = path.read_bytes() if path.exists() else b""
        added = msgspec.json.Encoder().encode_lines(map(_event_line, rows))
        write_atomically(path, [earlier[: earlier.rfind(b"\n") + 1], added])

    def note(self, name: str, value: Any) -> None:
        """Set a field in this part's manifest."""
        self._part[name] = value
        self._save()

    def describe(self, contender: str, configuration: Mapping[str, Any]) -> None:
        """Record the version, durability settings and node commands of the system ``contender`` in the manifest.

        A later call for the same system replaces them.
        """
        self._manifest.setdefault("versions", {})[contender.partition(",")[0]] = configuration["version"]
        self._manifest.setdefault("configurations", {})[contender] = configuration
        self._save()

    def add(self, name: str, value: Any) -> None:
        """Append a value to the list ``name`` in the manifest, unless the list already contains it."""
        known = self._manifest.setdefault(name, [])
        if value not in known:
            known.append(value)
            self._save()

    def _append(self, name: str, value: msgspec.Struct) -> None:
        with _writing(self.path), (self.path / name).open("ab") as file:
            file.write(msgspec.json.encode(value) + b"\n")

    def _save(self) -> None:
        text = msgspec.json.format(msgspec.json.encode(self._manifest), indent=2)
        write_atomically(self.path / MANIFEST, text + b"\n")


def write_atomically(path: Path, content: bytes | Iterable[bytes]) -> None:
    """Replace a file atomically. If that fails, leave the file unchanged and raise Refused."""
    draft = path.with_name(f"{path.name}.new")
    with _writing(path):
        try:
            with draft.open("wb") as file:
                file.writelines([content] if isinstance(content, bytes) else content)
            os.replace(draft, path)
        except OSError:
            with suppress(OSError):
                draft.unlink()
            raise


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    """Turn an OSError, such as that of a full disk, into Refused."""
    try:
        yield
    except OSError as error:
        raise Refused(
            f"{error.filename or path}: {error.strerror}. No more results can be saved there; earlier ones are kept. "
            "Free some space, or choose another directory with --out"
        ) from error


def _drop_unfinished_line(path: Path) -> None:
    """Remove an unfinished last line, which would corrupt the next line that is appended."""
    data = path.read_bytes()
    os.truncate(path, data.rfind(b"\n") + 1)
