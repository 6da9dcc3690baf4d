"""The subcommands of ``dkv-harness``, which its group of commands loads only on demand."""

import click
from dkv_harness.cli.main import verbs

_CONTEXT = click.Context(verbs)
SUBCOMMANDS = {name: verbs.get_command(_CONTEXT, name) for name in verbs.list_commands(_CONTEXT)}
