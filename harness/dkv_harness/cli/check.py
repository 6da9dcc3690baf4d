"""The subcommand ``check``: judges histories of operations, recorded by this testbed or by other tools."""

import gc
import json
import pkgutil
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.exits import Results, ended, wants_json
lazy from dkv_harness.checker.actions import Model
lazy from dkv_harness.checker.checker import STEPS_MAX
lazy from dkv_harness.checker.custom import model_of
lazy from dkv_harness.checker.meaning import Meaning
lazy from dkv_harness.cli import checking

MODELS = (
    "register",
    "kv",
    "append",
    "set",
    "counter",
    "mutex",
    "transactions",
    "store",
    "bank",
    "queue",
    "lock",
    "watch",
)
PROMISES = (
    "linearizable",
    "sequential",
    "serializable",
    "snapshot-isolation",
    "causal",
    "read-your-writes",
    "monotonic-reads",
    "read-committed",
)


def _model(context: click.Context, parameter: click.Parameter, name: str | None) -> str | Model | None:
    """Resolve ``--model`` to the name of a built-in model, or to a model that the user has written.

    A user's model is imported only if it is named on the command line. A history file's header can never cause code to
    be imported.
    """
    if name is None or name in MODELS:
        return name
    if ":" not in name:
        raise click.BadParameter(f"{name!r} is not one of {', '.join(MODELS)}, nor package.module:Class")
    sys.path.append(str(Path.cwd()))
    try:
        return model_of(pkgutil.resolve_name(name)())
    except Exception as error:
        raise click.BadParameter(f"{name} cannot be used: {type(error).__name__}: {error}") from error


def _parse_initial_values(context: click.Context, parameter: click.Parameter, text: str | None) -> dict[str, Any]:
    if text is None:
        return {}
    wanted = 'give a JSON object such as {"x": 1}, or a file with one'
    try:
        values = json.loads(text if text.lstrip().startswith("{") else Path(text).read_bytes())
    except (OSError, ValueError) as error:
        raise click.BadParameter(f"{wanted} ({error})") from error
    if not isinstance(values, dict):
        raise click.BadParameter(wanted)
    return values


@click.command("check", epilog=exit_codes("dkv-harness check"))
@click.argument("files", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path))
@click.option(
    "--model",
    metavar="NAME",
    callback=_model,
    help=f"What the operations mean: {', '.join(MODELS)}, or your own class as package.module:Class "
    "(default: the file's header, or a guess).",
)
@click.option(
    "--promise",
    type=click.Choice(PROMISES),
    metavar="NAME",
    help=f"The consistency model to check: {', '.join(PROMISES)}. After a violation, the output lists the models that "
    "still hold.",
)
@click.option(
    "--steps", type=click.IntRange(1), help="Search steps for each key before giving up (default: 3,000,000)."
)
@click.option(
    "--nil",
    type=click.Choice(["absent", "unknown"]),
    default="absent",
    show_default=True,
    help="What a read of nil means: that the key was absent, or (as in Knossos) that the result is unknown.",
)
@click.option("--initial", help="A register's initial value, as JSON or a word (default: nothing).")
@click.option(
    "--initial-values",
    metavar="JSON|FILE",
    callback=_parse_initial_values,
    help='Initial values by key or account: {"x": 1, "y": 2}.',
)
@click.option("--allow-negative-balances", is_flag=True, help="The accounts of a bank may be overdrawn.")
@click.option(
    "--picture",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Draw the cycle that violates --promise into this SVG file.",
)
@click.option("--page", type=click.Path(dir_okay=False, path_type=Path), help="Draw the history into this HTML file.")
@output_option
@click.pass_context
def check(
    context: click.Context,
    files: tuple[Path, ...],
    model: str | Model | None,
    promise: str | None,
    steps: int | None,
    nil: str,
    initial: str | None,
    initial_values: dict[str, Any],
    allow_negative_balances: bool,
    picture: Path | None,
    page: Path | None,
    output: str | None,
) -> None:
    """Check whether histories are linearizable, and if not, say why.

    FILE: JSON lines of a chaos run (or the run's directory), EDN of Jepsen, Knossos or Elle, Jepsen's history.txt or
    log (or the directory of its store), Porcupine's records as JSON, or CSV, optionally gzipped; - is the
    standard input.

    Valid means linearizable, or what --promise names. The verdict is unknown if it was not decided, if nothing was
    acknowledged, or if a file cannot be understood.

    \b
    Examples:
      dkv-harness check history.edn --promise snapshot-isolation --picture cycle.svg
      dkv-harness check calls.csv --model models:Stack
    """
    if page is not None and len(files) > 1:
        raise click.UsageError("--page draws one history: name one FILE")
    if picture is not None and (promise is None or len(files) > 1 or picture.suffix.lower() != ".svg"):
        raise click.UsageError(
            "--picture needs a name that ends in .svg, exactly one history FILE, and the option --promise"
        )

    def work(as_json: bool) -> int:
        first = None if initial is None else _value(initial)
        meaning = Meaning(model, nil == "unknown", first, initial_values, allow_negative_balances, promise)
        return _judge(files, meaning, steps or STEPS_MAX, page, picture, as_json)

    ended(work, wants_json(context, output))


def _judge(
    files: Sequence[Path], meaning: Meaning, steps: int, page: Path | None, picture: Path | None, as_json: bool
) -> int:
    """Judge each file, write the results, and return the exit code."""
    # Collect garbage rarely: a history is millions of long-lived objects without reference cycles.
    gc.set_threshold(1_000_000, 100, 100)
    verdicts = []
    results = Results()
    for number, file in enumerate(files):
        try:
            verdict = checking.check_file(file, meaning, steps)
        except Exception as error:  # The other files can still be judged.
            traceback.print_exc()
            verdict = checking.FileVerdict(str(file), trouble=f"a bug in this program, please report it: {error!r}")
        verdicts.append(verdict)
        with results.writing("the verdict"):
            if as_json:
                print(json.dumps(checking.document(verdict), default=str))
            else:
                print("\n" * (number > 0) + checking.render(verdict))
        if page is not None and verdict.judgement is not None:
            with results.writing("the page"):
                page.write_text(checking.page(verdict), "utf-8")
        if picture is not None:
            with results.writing("the picture"):
                if drawn := checking.picture(verdict):
                    picture.write_text(drawn, "utf-8")
                else:
                    print(f"There is no cycle to draw, so {picture} was not written.", file=sys.stderr)
    if len(verdicts) > 1 and not as_json:
        with results.writing("the summary"):
            print("\n" + checking.summary(verdicts, meaning.promise))
    return results.code(checking.exit_code(verdicts))


def _value(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text
