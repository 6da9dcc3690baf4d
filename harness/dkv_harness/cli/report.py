"""The subcommand ``report``: writes a run's reports again, for instance with a newer version of this program."""

import json
import sys
from pathlib import Path

import click

from dkv.errors import exit_codes
from dkv.runtime.command_line import output_option
from dkv_harness.errors import HarnessError, in_words
from dkv_harness.exits import wants_json
lazy from dkv_harness.report import files


@click.command("report", epilog=exit_codes("dkv-harness"))
@click.argument("run", type=click.Path(exists=True, file_okay=False, path_type=Path))
@output_option
@click.pass_context
def report(context: click.Context, run: Path, output: str | None) -> None:
    """Write the reports of a chaos run again. They are report.html, report.txt and junit.xml in the directory RUN.

    \b
    Example:
      dkv-harness report runs/nightly
    """
    as_json = wants_json(context, output)
    try:
        with in_words():
            page = files.write(run)
    except HarnessError as error:
        if as_json:
            print(json.dumps({"ok": False, "error": str(error), "exit_code": error.exit_code}))
        else:
            print(f"dkv-harness: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
    if as_json:
        print(json.dumps({"ok": True, "report": str(page)}))
    else:
        print((run / files.TEXT).read_text("utf-8"))
        print(page)
