"""The verb ``check``: judges histories of any store, ours or from elsewhere."""

from __future__ import annotations

import json
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dkv.errors import exit_codes
from dkv_harness.exits import Results, ended, wants_json

if TYPE_CHECKING:
    from dkv_harness.checker.meaning import Meaning

MODELS = ("register", "kv", "append", "set", "counter", "mutex", "transactions", "store")


@click.command("check", epilog=exit_codes("dkv-harness check"))
@click.argument("files", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path))
@click.option(
    "--model", type=click.Choice(MODELS), help="What the operations mean (default: the file's header, or a guess)."
)
@click.option("--steps", type=click.IntRange(1), help="Effort for each key before giving up (default: 3,000,000).")
@click.option(
    "--nil",
    type=click.Choice(["absent", "unknown"]),
    default="absent",
    show_default=True,
    help="What a read of nil saw: that nothing was there, or (Knossos) nobody knows what.",
)
@click.option("--initial", help="What a register had in it at the beginning, as JSON or a word (default: nothing).")
@click.option(
    "--page", type=click.Path(dir_okay=False, path_type=Path), help="Draw the one FILE there, as a page of HTML."
)
@click.option("-o", "--output", type=click.Choice(["table", "json"]), help="For people or programs.")
@click.pass_context
def check(
    context: click.Context,
    files: tuple[Path, ...],
    model: str | None,
    steps: int | None,
    nil: str,
    initial: str | None,
    page: Path | None,
    output: str | None,
) -> None:
    """Judge histories: linearizable or not, key by key, and if not, why.

    FILE: JSON lines of a chaos run (or the run's directory), EDN of Jepsen, Knossos or Elle, Jepsen's history.txt or
    log (or the directory of its store), each also packed by gzip; - is the standard input.

    Valid means linearizable. The verdict is unknown if it was not decided, or if a file cannot be understood.
    """
    if page is not None and len(files) > 1:
        raise click.UsageError("--page draws one history: name one FILE")

    def work(as_json: bool) -> int:
        from dkv_harness.checker.checker import STEPS_MAX  # other verbs start nodes, which need the processor more
        from dkv_harness.checker.meaning import Meaning

        meaning = Meaning(model, nil == "unknown", None if initial is None else _value(initial))
        return _judge(files, meaning, steps or STEPS_MAX, page, as_json)

    ended(work, wants_json(context, output))


def _judge(files: Sequence[Path], meaning: Meaning, steps: int, page: Path | None, as_json: bool) -> int:
    """The exit code."""
    from dkv_harness.cli import checking

    verdicts, results = [], Results()
    for number, file in enumerate(files):
        try:
            verdict = checking.check_file(file, meaning, steps)
        except Exception as error:  # nothing is wrong with the others
            traceback.print_exc()
            verdict = checking.FileVerdict(str(file), trouble=f"a defect of this program, please report it: {error!r}")
        verdicts.append(verdict)
        with results.writing("the verdict"):
            if as_json:
                print(json.dumps(checking.document(verdict), default=str))
            else:
                print("\n" * (number > 0) + checking.render(verdict))
        if page is not None and verdict.judgement is not None:
            with results.writing("the page"):
                page.write_text(checking.page(verdict), "utf-8")
    if len(verdicts) > 1 and not as_json:
        with results.writing("the sum"):
            print("\n" + checking.summary(verdicts))
    return results.code(checking.exit_code(verdicts))


def _value(told: str) -> Any:
    try:
        return json.loads(told)
    except ValueError:
        return told
