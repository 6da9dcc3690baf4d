"""Finds reasons to distrust a benchmark run's results, and writes a warning for each, for ``summary``. No I/O.

A cell is one workload configuration, a peer is a system that dkv is compared with, and the generator is the process
that sends the load. In this module, a ``Block`` holds all samples of one system in one cell.
"""

from collections.abc import Callable, Iterator, Sequence

from dkv.notation import counted
from dkv_harness.bench import machine_speed
from dkv_harness.bench.events.tables import tables_of
from dkv_harness.bench.matrix import SHARE, YCSB_RECORD_BYTES
from dkv_harness.bench.stall_detector import PAUSES
from dkv_harness.results import statistics, wording
from dkv_harness.results.measurements import Cell, Loop, Sample
from dkv_harness.results.recording import Recording
from dkv_harness.results.statistics import ROUNDS_WANTED, Spread, confidence_max, spread
from dkv_harness.results.wording import number, place

GENERATOR_BUSY_CORES = 0.8
"""If the load generator uses more than this fraction of its one core, it may be what limits the throughput."""

GENERATOR_FACTOR = 3.0
"""The summary warns if the load generator needs over this many times more CPU per operation for a system than
for dkv.
"""

SPREAD_WIDE = 0.30
"""A throughput gets a warning if its range over the rounds exceeds this fraction of its median.

The machine's speed has then varied by more than most systems differ from each other.
"""

LOAD_PER_PROCESSOR = 3.0
"""Above this load average per CPU, other programs are assumed to be running. The benchmark alone causes about 2."""

HUNG_SHARE = 0.5
"""A request counts as hung if it takes more than this fraction of the measured period of load."""

HUNG_MEDIANS = 5
"""To count as hung, a request must also take this many times the median latency.

Without this condition, normal requests would count, since with 1,000 in flight all of them wait long.
"""

SHOWN_MAX = 6
"""A warning names at most this many affected (workload, system) pairs. The summary's tables show all of them."""

Block = tuple[Cell, str, Sequence[Sample]]


def caveats(recording: Recording) -> tuple[str, ...]:
    """Return the run's caveats as sentences, the most serious first."""
    blocks = _blocks(recording.samples)
    for load in dict.fromkeys(source.load for source in recording.sources):  # Two loads may have the same cell.
        blocks += _blocks([source.sample for source in recording.sources if source.load == load])
    sentences = (
        *_broken_off(recording),
        _in_parts(recording),
        *_remarks(recording),
        _pauses(recording),
        *(sentence for table in tables_of(recording.events) for sentence in table.caveats()),
        _failures(blocks),
        _rounds(blocks),
        _generator(blocks),
        _hung(blocks),
        _wide(blocks),
        _load(recording),
        _machine_speed(recording),
        _closed(blocks),
        _unconfirmed(blocks),
        _shares(recording),
        _earlier_ycsb(blocks),
        _generator_costs(blocks),
    )
    return tuple(sentence for sentence in sentences if sentence)


def _blocks(samples: Sequence[Sample]) -> list[Block]:
    return [
        (cell, system, those)
        for cell, systems in statistics.by_cell(samples).items()
        for system, those in sorted(systems.items(), key=lambda item: wording.order(item[0]))
    ]


def _earlier_ycsb(blocks: Sequence[Block]) -> str:
    if not any(cell.operation.startswith("ycsb-") and cell.value_bytes != YCSB_RECORD_BYTES for cell, _, _ in blocks):
        return ""
    return (
        "The cells called YCSB have only its mixes, so they do not compare to YCSB's results: values are small, keys "
        "are more skewed, and a read-modify-write counts twice."
    )


def _generator_costs(blocks: Sequence[Block]) -> str:
    """Return a warning that names the systems whose operations cost the load generator much more CPU than dkv's.

    That lowers their throughput, because the generator shares cores with the nodes.
    """
    costs_us = {
        (cell, system): spread(1e6 * each.generator_cores / each.rate_per_s for each in samples).median
        for cell, system, samples in blocks
        if cell.loop is Loop.CLOSED and all(each.completed for each in samples)
    }
    worst: dict[str, tuple[float, Cell]] = {}
    for (cell, system), cost_us in costs_us.items():
        factor = cost_us / ours_us if (ours_us := costs_us.get((cell, wording.OURS))) else 0.0
        if factor > worst.get(system, (GENERATOR_FACTOR, cell))[0]:
            worst[system] = factor, cell
    excesses = "; ".join(
        f"{wording.style(system).label} up to {number(factor)} times ({place(cell)})"
        for system, (factor, cell) in worst.items()
    )
    return (
        excesses
        and f"An operation cost the generator more than one of dkv did, which lowers a peer's throughput: {excesses}."
    )


def _broken_off(recording: Recording) -> Iterator[str]:
    for which, part in enumerate(recording.parts, 1):
        ended = part.get("ended", "complete")
        what = f"Part {which} of the run" if len(recording.parts) > 1 else "The run"
        if ended != "complete":
            yield f"**{what} did not finish** ({ended}): the results are partial."


def _in_parts(recording: Recording) -> str:
    began = [str(part["began"]) for part in recording.parts if part.get("began")]
    if len(recording.parts) < 2 or not began:
        return ""
    return (
        f"The run was measured in {len(recording.parts)} parts one after the other (see Set-up), begun between "
        f"{began[0]} and {began[-1]}. A ratio is of one part unless its row says otherwise."
    )


def _remarks(recording: Recording) -> Sequence[str]:
    """Return the notes that were recorded in the run's manifest, each formatted as a sentence."""
    remarks = (remark.rstrip(".") for remark in recording.manifest.get("remarks", ()))
    return [f"{remark[0].upper()}{remark[1:]}." for remark in remarks if remark]


def _pauses(recording: Recording) -> str:
    lengths = recording.manifest.get(PAUSES, ())
    if not lengths:
        return ""
    return (
        f"The machine stalled for up to {number(max(lengths))} s, {counted(len(lengths), 'time')}: the affected "
        "measurements were repeated."
    )


def _failures(blocks: Sequence[Block]) -> str:
    bad = [block for block in blocks if any(sample.failed for sample in block[2])]
    if not bad:
        return ""

    def share(samples: Sequence[Sample]) -> str:
        failed = sum(sample.failed for sample in samples)
        return f"{failed:,} of {failed + sum(sample.completed for sample in samples):,}"

    return f"**Operations failed**; rates and latencies are of those that succeeded: {_named(bad, share)}."


def _rounds(blocks: Sequence[Block]) -> str:
    few = [block for block in blocks if len(block[2]) < ROUNDS_WANTED]
    if not few:
        return ""
    least = min(len(samples) for _, _, samples in few)
    sure = "none at all" if least == 1 else f"{confidence_max(least):.0%}"
    return (
        f"**Too few rounds** ({ROUNDS_WANTED} are wanted): {_named(few, lambda those: counted(len(those), 'round'))}. "
        f"From least to greatest of {counted(least, 'value')} covers the true median with {sure}, and no interval here "
        "can claim more."
    )


def _generator(blocks: Sequence[Block]) -> str:
    busy = [block for block in blocks if _cores(block[2]).median > GENERATOR_BUSY_CORES]
    if not busy:
        return ""
    return (
        f"**The generator may be the limit** where it used more than {GENERATOR_BUSY_CORES} of a core, and the system "
        f"faster than shown: {_named(busy, lambda those: f'{number(_cores(those).median)} cores')}."
    )


def _cores(samples: Sequence[Sample]) -> Spread:
    return spread(sample.generator_cores for sample in samples)


def _hung(blocks: Sequence[Block]) -> str:
    def longest(samples: Sequence[Sample]) -> list[Sample]:
        return [
            one for one in samples if one.max_ms > max(1e3 * HUNG_SHARE * one.duration_s, HUNG_MEDIANS * one.p50_ms)
        ]

    hung = [block for block in blocks if longest(block[2])]
    if not hung:
        return ""

    def say(samples: Sequence[Sample]) -> str:
        found = longest(samples)
        seconds = max(sample.max_ms for sample in found) / 1e3
        return f"{number(seconds)} s, in {len(found)} of {counted(len(samples), 'round')}"

    return (
        f"**A request hung** for most of its block: {_named(hung, say)}. Such a round measures the hang, not the "
        "system's speed."
    )


def _wide(blocks: Sequence[Block]) -> str:
    def width(samples: Sequence[Sample]) -> float:
        return spread(map(statistics.rate, samples)).relative

    wide = [block for block in blocks if block[0].loop is Loop.CLOSED and width(block[2]) > SPREAD_WIDE]
    if not wide:
        return ""
    wide.sort(key=lambda block: -width(block[2]))
    return (
        f"**Throughput varied by more than {SPREAD_WIDE:.0%}** of its median between rounds: "
        f"{_named(wide, lambda those: f'{width(those):.0%}')}. The ratios pair by pair say more than the medians."
    )


def _load(recording: Recording) -> str:
    processors = recording.processors
    before = [part["host"]["load_average_before"] for part in recording.parts if "host" in part]
    samples = [*recording.samples, *(source.sample for source in recording.sources)]
    found = [*(sample.load_average for sample in samples), *before]
    if not found or not processors:
        return ""
    loads = spread(found)
    if loads.high <= LOAD_PER_PROCESSOR * processors:
        return ""
    return (
        f"**The machine had other work**: load average {number(loads.median)} in the median, {number(loads.high)} at "
        f"most, on {counted(processors, 'CPU')}. Absolute results are lower bounds."
    )


def _machine_speed(recording: Recording) -> str:
    found = machine_speed.bare_rate(recording)
    return f"Machine baseline: a bare HTTP server answered {wording.spread(found, '/s')}." if found else ""


def _closed(blocks: Sequence[Block]) -> str:
    if not any(cell.loop is Loop.CLOSED for cell, _, _ in blocks):
        return ""
    return (
        "In a closed loop a slow answer keeps the next request from being sent, so its latencies leave out what would "
        "have waited meanwhile; those of an open loop do not."
    )


def _unconfirmed(blocks: Sequence[Block]) -> str:
    """Return a warning that names the systems whose request counts could not be checked against a server metric.

    Samples without ``connections`` are ignored. They come from old versions of the testbed, which never made this
    check.
    """
    systems = {system for _, system, samples in blocks for one in samples if one.connections and one.served is None}
    if not systems:
        return ""
    names = ", ".join(wording.style(system).label for system in sorted(systems, key=wording.order))
    return f"The load generator's counts for {names} could not be checked against server metrics."


def _shares(recording: Recording) -> str:
    if not any(figure.name == "shared-rate" for figure in recording.figures):
        return ""
    return (
        f"Growth is measured with {SHARE:.0%} of a core for each node. Disk and network are shared and "
        "not slowed, so it shows how CPU load spreads, and not the throughput of any machine."
    )


def _named(blocks: Sequence[Block], say: Callable[[Sequence[Sample]], str]) -> str:
    shown = "; ".join(_words(blocks[:SHOWN_MAX], say))
    more = len(blocks) - SHOWN_MAX
    return f"{shown}; and {more} more" if more > 0 else shown


def _words(blocks: Sequence[Block], say: Callable[[Sequence[Sample]], str]) -> Iterator[str]:
    """Yield one phrase per workload, such as ``set at the leader, 64 in flight: dkv 2 rounds, etcd 3 rounds``.

    ``say`` formats one system's samples, here as "2 rounds".
    """
    cells: dict[Cell, list[str]] = {}
    for cell, system, samples in blocks:
        cells.setdefault(cell, []).append(f"{wording.style(system).label} {say(samples)}")
    for cell, said in cells.items():
        yield f"{place(cell)}: {', '.join(dict.fromkeys(said))}"
