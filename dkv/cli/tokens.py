"""The commands ``dkv token`` make, list, change and revoke access tokens."""

from collections.abc import Callable, Sequence
from typing import Any

import click

from dkv.cli.commands import Options, client_command, explained, print_line
from dkv.client.requests.tokens import TokenInfo
from dkv.errors import exit_codes
from dkv.protocol.auth import new_root_token
from dkv.runtime.command_line import CommandsByTask

_HELP = """Say who may read and write which keys.

\b
Example:
  dkv token generate > root.token          then start all nodes with --token-file root.token
  export DKV_TOKEN_FILE=root.token
  dkv token create shop --write shop/ --read prices/ > shop.token
"""


def token_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    return [
        CommandsByTask("token", [_generate, _create, _list, _update, _revoke], help=_HELP, epilog=exit_codes("dkv"))
    ]


def _with_rights[F: Callable[..., Any]](command: F) -> F:
    for option in (
        click.option("--admin", is_flag=True, help="Allow everything: all keys, members, backups, tokens."),
        click.option(
            "--write",
            metavar="PREFIX",
            multiple=True,
            help="Allow writing and reading keys with this prefix; repeatable.",
        ),
        click.option(
            "--read", metavar="PREFIX", multiple=True, help="Allow reading keys with this prefix; '': all keys."
        ),
        click.argument("name"),
    ):
        command = option(command)
    return command


@click.command("generate", epilog=exit_codes("dkv"))
def _generate() -> None:
    """Print a new root token, for the nodes' --token-file. No node is contacted.

    \b
    Example:
      (umask 077; dkv token generate > root.token)
    """
    with explained():
        print_line(new_root_token())


@client_command("create")
@_with_rights
def _create(options: Options, name: str, read: Sequence[str], write: Sequence[str], admin: bool) -> None:
    """Create a token and print it once: the cluster keeps only its hash.

    A token without permissions may read the status and the metrics.

    \b
    Examples:
      dkv token create shop --write shop/ --read prices/ > shop.token
      dkv token create nightly-backup --admin
    """
    with options.changing() as client:
        token = client.create_token(name, read=read, write=write, admin=admin)
    options.say(token, {"name": name, "token": token})


@client_command("list")
def _list(options: Options) -> None:
    """Show the tokens' names and permissions.

    \b
    Example:
      dkv token list
    """
    with options.client() as client:
        tokens = client.tokens()
    if tokens:
        options.show(tokens, rows=lambda tokens: [_row(each) for each in tokens])
    else:
        options.say("There are no tokens but the root token.", tokens)


def _row(token: TokenInfo) -> dict[str, Any]:
    read, write = (" ".join(f"{prefix}*" for prefix in prefixes) or None for prefixes in (token.read, token.write))
    return {"name": token.name, "admin": token.admin, "write": write, "read": read, "fingerprint": token.fingerprint}


@client_command("update", answers_no=True)
@_with_rights
def _update(options: Options, name: str, read: Sequence[str], write: Sequence[str], admin: bool) -> None:
    """Replace all permissions of a token.

    \b
    Example:
      dkv token update shop --write shop/ --read prices/ --read stock/
    """
    with options.changing() as client:
        client.update_token(name, read=read, write=write, admin=admin)
    options.say(f"ok, {name} has its new rights", {"name": name, "read": read, "write": write, "admin": admin})


@client_command("revoke", answers_no=True)
@click.argument("name")
def _revoke(options: Options, name: str) -> None:
    """Revoke a token, and end its watches. Exit code 1 if it does not exist.

    \b
    Example:
      dkv token revoke shop
    """
    with options.changing() as client:
        client.revoke_token(name)
    options.say(f"ok, {name} is revoked", {"name": name, "revoked": True})
