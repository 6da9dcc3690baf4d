"""Parses the files of a chaos run into one value, a ``Recording``.

An aborted run can be reported too: files may be absent, and the last line of a file may be incomplete.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from dkv_harness.errors import Refused
from dkv_harness.history import files as history_files
from dkv_harness.history.events import Header
from dkv_harness.history.operations import HistoryError, Operation
from dkv_harness.history.records import FaultRecord, LogSizes, NodeSample, Validity, Verdict
from dkv_harness.history.text import NoText, clean
from dkv_harness.report.logs import Excerpt
from dkv_harness.report.operations import paired
from dkv_harness.report.statistics import Band, bands
from dkv_harness.runtime.node_names import by_number

HISTORY = "history.jsonl"
FILES = ("manifest.json", HISTORY, "faults.jsonl", "nodes.jsonl", "logs.jsonl", "verdict.json")
"""The files of a run's directory that are read."""
UNJUDGED = "No verdict was written: the run ended before it was judged, so nothing is known."


@dataclass(frozen=True, slots=True)
class Recording:
    """Everything that was recorded of one run. ``directory`` is its path, as shown in the report's commands."""

    directory: str
    manifest: Mapping[str, Any]
    header: Header
    operations: tuple[Operation, ...]
    faults: tuple[Band, ...]
    samples: tuple[NodeSample, ...]
    verdict: Verdict
    log_sizes: tuple[LogSizes, ...] = ()
    logs: Excerpt = field(default_factory=Excerpt)
    """The nodes' log lines. Empty until the caller has read the log files with the help of ``log_sizes``."""

    @property
    def duration_s(self) -> float:
        """The time from the run's start to its last recorded operation, fault or sample."""
        times = [0.0]
        times += [operation.return_s or operation.invoke_s for operation in self.operations]
        times += [band.healed_s or band.set_s for band in self.faults]
        times += [sample.time_s for sample in self.samples]
        return max(times)

    @property
    def nodes(self) -> tuple[str, ...]:
        """All nodes that the manifest, a sample or a fault names, with n2 before n10."""
        listed = self.manifest.get("nodes")
        names = set(map(str, listed)) if isinstance(listed, list) else set()
        names |= {sample.node for sample in self.samples}
        names |= {name for band in self.faults for name in band.nodes}
        return tuple(sorted(names, key=by_number))


def parse(directory: str, files: Mapping[str, bytes]) -> Recording:
    """Build a recording from the contents of those FILES that exist.

    Raises Refused, naming the file and the line, if one is malformed.
    """
    files = {name: content if name == HISTORY else _clean(name, content) for name, content in files.items()}
    try:
        history = history_files.parse(files.get(HISTORY, b""))
    except HistoryError as error:
        raise Refused(f"history.jsonl cannot be read: {error}") from None
    return Recording(
        directory=directory,
        manifest=_document("manifest.json", files, dict[str, Any]) or {},
        header=history.header or Header(),
        operations=paired(history.events),
        faults=bands(_records("faults.jsonl", files, FaultRecord)),
        samples=tuple(sorted(_records("nodes.jsonl", files, NodeSample), key=lambda sample: sample.time_s)),
        verdict=_document("verdict.json", files, Verdict) or _unjudged(),
        log_sizes=tuple(_records("logs.jsonl", files, LogSizes)),
    )


def _clean(name: str, content: bytes) -> bytes:
    """Normalise the file's text encoding. Raises Refused if it is not text."""
    try:
        return clean(content)
    except NoText as error:
        raise Refused(f"{name} cannot be read: {error}") from None


def _unjudged() -> Verdict:
    return Verdict(validity=Validity.UNKNOWN, sentence=UNJUDGED, checks=(), assumptions=(), statistics={})


def _lines(name: str, files: Mapping[str, bytes]) -> list[bytes]:
    """Return a file's complete lines. A last line without a newline was being written when its writer died."""
    return files.get(name, b"").split(b"\n")[:-1]


def _records[T](name: str, files: Mapping[str, bytes], kind: type[T]) -> list[T]:
    return [_decode(line, kind, name, number) for number, line in enumerate(_lines(name, files), 1)]


def _document[T](name: str, files: Mapping[str, bytes], kind: type[T]) -> T | None:
    return _decode(files[name], kind, name, 1) if files.get(name) else None


def _decode[T](data: bytes, kind: type[T], name: str, line: int) -> T:
    try:
        return msgspec.json.decode(data, type=kind, strict=False)
    except msgspec.DecodeError as error:
        raise Refused(f"{name}, line {line}, cannot be read: {error}") from None
