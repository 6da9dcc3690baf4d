"""Runs many seeds in one command.

It prints a line for each seed and rewrites the summary files, so they are up to date if the command is interrupted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from dkv.notation import counted
from dkv_harness.chaos import triage
from dkv_harness.chaos.triage import Known, KnownFile, Result, Row
from dkv_harness.errors import HarnessError, UsageError
from dkv_harness.exits import Results
from dkv_harness.history import text
from dkv_harness.history.records import Verdict
from dkv_harness.report.files import TEXT
from dkv_harness.terminal import clean

ROWS, SUMMARY, JUNIT = "seeds.jsonl", "summary.md", "junit.xml"
TROUBLES_MAX = 3
"""The command stops after this many consecutive seeds that could not be run: the rest would fail in the same way."""


def run_all(
    seeds: Sequence[int],
    known_file: Path | None,
    out: Path,
    verdict_of: Callable[[int, Path], Verdict],
    *,
    as_json: bool,
) -> int:
    """Run all seeds and return the exit code. ``verdict_of`` runs one seed into a directory."""
    known = load_known(known_file) if known_file else ()
    rows, reports, results = list[Row](), dict[int, str](), Results()
    if not as_json:
        print(f"{counted(len(seeds), 'seed')}, a line after each; everything goes to {out}", file=sys.stderr)
    for seed in seeds:
        try:
            rows.append(triage.row_of(seed, verdict_of(seed, out / f"seed-{seed}"), known))
        except KeyboardInterrupt:
            if rows and not as_json:
                with results.writing("the totals"):
                    print(_totals(rows, seeds, known, out))
            raise
        except UsageError:
            raise
        except (HarnessError, OSError) as error:
            rows.append(Row(seed, Result.TROUBLE, str(error)))
        with results.writing("the summary"):
            if rows[-1].result is not Result.VALID and (report := out / f"seed-{seed}" / TEXT).is_file():
                reports[seed] = report.read_text("utf-8", "replace")
            out.mkdir(parents=True, exist_ok=True)
            (out / ROWS).write_bytes(msgspec.json.Encoder().encode_lines(rows))
            (out / SUMMARY).write_text(triage.markdown(rows, len(seeds), known), "utf-8")
            (out / JUNIT).write_text(triage.junit(rows, reports), "utf-8")
            print(msgspec.json.encode(rows[-1]).decode() if as_json else _line(rows, seeds))
        if [row.result for row in rows[-TROUBLES_MAX:]] == [Result.TROUBLE] * TROUBLES_MAX:
            break
    code = triage.exit_code(rows)
    with results.writing("the totals"):
        if as_json:
            counts = {str(result): sum(row.result is result for row in rows) for result in Result}
            print(msgspec.json.encode({"ok": code == 0, "run": str(out), **counts}).decode())
        else:
            print(_totals(rows, seeds, known, out))
    return results.code(code)


def load_known(path: Path) -> tuple[Known, ...]:
    """Read the TOML file of known violations. Raises UsageError if it is malformed."""
    try:
        return msgspec.toml.decode(text.clean(path.read_bytes()), type=KnownFile).known
    except (msgspec.DecodeError, text.NoText) as error:
        raise UsageError(
            f"{path} cannot be read ({error}): each [[known]] has a name, a list of checks, and may have a sentence"
        ) from None


def _totals(rows: Sequence[Row], seeds: Sequence[int], known: Sequence[Known], out: Path) -> str:
    return "\n".join([*triage.totals(rows, len(seeds), known), f"  {out / SUMMARY}"])


def _line(rows: Sequence[Row], seeds: Sequence[int]) -> str:
    row = rows[-1]
    why = ", ".join(row.known) if row.result is Result.KNOWN else row.sentence
    return (
        f"{len(rows):>{len(str(len(seeds)))}}/{len(seeds)}  seed {row.seed:<{len(str(max(seeds)))}}  {row.result:<7}"
        f" {row.ok:>7} ok {row.faults:>3} faults  {clean(why)}"
    ).rstrip()
