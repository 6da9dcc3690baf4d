"""The command ``dkv``: ``serve`` runs a node, and all other commands are clients or offline tools.

Those other commands are imported only when they are needed, so that a node starts faster. That matters when, say, five
nodes start at once on two cores.
"""

import gc
import os
import sys
from typing import Any
lazy import traceback

import click

import dkv
from dkv.errors import ClientExit, NodeExit, StartupError, exit_codes
from dkv.runtime.command_line import HELP_OPTIONS, CommandsByTask
lazy from dkv.cli.backup import backup_commands
lazy from dkv.cli.bulk import bulk_commands
lazy from dkv.cli.certs import certs_commands
lazy from dkv.cli.cluster import cluster_commands
lazy from dkv.cli.du import du_command
lazy from dkv.cli.history import history_commands
lazy from dkv.cli.keys import key_commands
lazy from dkv.cli.lock import lock_command, unlock_command
lazy from dkv.cli.lock_list import locks_command
lazy from dkv.cli.restore import offline_commands
lazy from dkv.cli.tokens import token_commands
lazy from dkv.cli.top import top_command
lazy from dkv.cli.txn import txn_command
lazy from dkv.cli.watch import watch_command


class _Program(CommandsByTask):
    """The group of all commands. It imports the client's commands only when they are needed."""

    def invoke(self, context: click.Context) -> Any:
        """Run a command, and turn Ctrl-C into a message and an exit code.

        This handles only interruptions of commands that have changed nothing. A Ctrl-C during a write is caught inside
        the command, and reported as an unknown outcome.
        """
        try:
            return super().invoke(context)
        except KeyboardInterrupt:
            click.echo("dkv: interrupted", err=True)
            raise click.exceptions.Exit(ClientExit.INTERRUPTED) from None

    def list_commands(self, context: click.Context) -> list[str]:
        return [*super().list_commands(context), *sorted(_client_commands())]

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        return super().get_command(context, name) or _key_commands().get(name) or _client_commands().get(name)


class _Serve(click.Command):
    """``dkv serve``, which reports a usage error in one line, as it does any other bad setting."""

    def make_context(self, *arguments: Any, **extra: Any) -> click.Context:
        try:
            return super().make_context(*arguments, **extra)
        except click.UsageError as error:
            sys.exit(_refuse(f"{error.format_message()} See dkv serve --help."))


def _key_commands() -> dict[str, click.Command]:
    """Return the commands for single keys. Scripts run them in loops, so they load without importing the other
    commands.
    """
    return {command.name or "": command for command in key_commands()}


def _client_commands() -> dict[str, click.Command]:
    others = [txn_command, watch_command, lock_command, unlock_command, top_command, du_command, locks_command]
    others += [*history_commands(), *backup_commands(), *token_commands(), *certs_commands()]
    found = [*cluster_commands(), *bulk_commands(), *others, *offline_commands()]
    return _key_commands() | {command.name or "": command for command in found}


TASKS = {
    "Read and write keys": "get set delete incr renew txn",
    "Work with many keys": "ls scan count export import",
    "Coordinate programs": "watch wait lock unlock",
    "Run a cluster": "serve status nodes leader transfer leave remove shards",
    "See who causes the load": "top du locks",
    "Back up and recover": "history backup restore recover",
    "Control access": "token certs",
}


@click.group(
    cls=_Program,
    tasks=TASKS,
    epilog="dkv COMMAND --help has a command's options, examples and exit codes.",
    context_settings=HELP_OPTIONS,
)
@click.version_option(dkv.BUILD, prog_name="dkv")
def program() -> None:
    """A replicated key-value store: run a node, or talk to one.

    \b
    Example:
      dkv serve --id n1 --data-dir n1 --rest 127.0.0.1:30001 &
      dkv set greeting hello --ttl 5m
      dkv get greeting
    """
    if not gc.isenabled():  # The command is imported by now. No collection, not even at exit, need look at that again.
        gc.freeze()
        gc.enable()


@program.command(cls=_Serve, epilog=exit_codes("dkv serve"))
@click.option("--id", metavar="NAME", help="The node's name: letters, digits, '_' and '-'.")
@click.option("--rest", metavar="HOST:PORT", help="HTTP listen address; port 0 picks a free port. [127.0.0.1:30000]")
@click.option(
    "--gossip", metavar="HOST:PORT", help="Gossip listen address; port 0 picks a free port. [127.0.0.1:40000]"
)
@click.option("--raft", metavar="HOST:PORT", help="Peer listen address; port 0 picks a free port. [127.0.0.1:50000]")
@click.option(
    "--advertise",
    metavar="HOST",
    help="The host at which others reach this node; required when listening on 0.0.0.0 or [::].",
)
@click.option("--advertise-rest", metavar="HOST[:PORT]", help="The advertised address of --rest; used in redirects.")
@click.option("--advertise-gossip", metavar="HOST[:PORT]", help="The advertised address of --gossip.")
@click.option("--advertise-raft", metavar="HOST[:PORT]", help="The advertised address of --raft.")
@click.option("--data-dir", metavar="DIR", help="The data directory; created if it is missing.")
@click.option("--join", metavar="HOST:PORT", multiple=True, help="Gossip address of any member; repeatable.")
@click.option(
    "--initial-members",
    metavar="NAME,...",
    help="The nodes of a new cluster, as in n1,n2,n3. The first one bootstraps it once all are running and have no "
    "data. Requires --join.",
)
@click.option(
    "--cluster-size",
    metavar="N",
    help="The intended number of voters, the same on all nodes. A failed voter is removed soon after a new node has "
    "replaced it, and not before.",
)
@click.option("--secret-file", metavar="FILE", help="The secret that the cluster's nodes share.")
@click.option("--gossip-key", metavar="FILE", help="Gossip encryption keys in base64, one per line.")
@click.option("--gossip-profile", metavar="local|lan|wan", help="Gossip timeouts, the same on all nodes. [lan]")
@click.option("--gossip-label", metavar="TEXT", help="Keeps the gossip of several clusters apart.")
@click.option(
    "--gossip-rpc", metavar="HOST:PORT", help="The listen address for `serf ... -rpc-addr`; disabled by default."
)
@click.option("--gossip-rpc-auth", metavar="FILE", help="The token that clients of --gossip-rpc must send.")
@click.option("--on-follower", metavar="redirect|forward", help="What a follower does with a write. [redirect]")
@click.option(
    "--shutdown-delay", metavar="TIME", help="After SIGTERM, keep serving for this long while /readyz fails. [0]"
)
@click.option("--connections-max", metavar="COUNT", help="Maximum number of client connections. [10000]")
@click.option(
    "--on-damage",
    metavar="mend|stop",
    help="If this node's data is damaged, mend restores it from peers, and stop exits. [mend]",
)
@click.option(
    "--on-slow-leader",
    metavar="transfer|stay",
    help="Whether a leader gives up its leadership if it is much slower than its followers, or writes time out on "
    "its link. [transfer]",
)
@click.option(
    "--on-cut-link",
    metavar="transfer|stay",
    help="Whether a leader that cannot reach a running node transfers leadership. [transfer]",
)
@click.option("--value-bytes-max", metavar="BYTES", help="Maximum value size, cluster-wide. [1048576]")
@click.option(
    "--cors-origin",
    metavar="ORIGIN",
    multiple=True,
    help="An origin whose web pages may use this node, such as https://app.example; repeatable. [none]",
)
@click.option(
    "--allowed-hosts",
    metavar="NAME,...",
    multiple=True,
    help="Reject requests with any other name in Host, to prevent DNS rebinding. [local names on loopback, else any]",
)
@click.option(
    "--trusted-proxies",
    metavar="ADDRESS,...",
    multiple=True,
    help="IP addresses or networks of load balancers whose X-Forwarded-For names the client in log and history. [none]",
)
@click.option("--tls-cert", metavar="FILE", help="This node's PEM certificate. Enables HTTPS, and TLS between nodes.")
@click.option("--tls-key", metavar="FILE", help="The certificate's key.")
@click.option("--tls-ca", metavar="FILE", help="The CA certificates used to verify other nodes.")
@click.option(
    "--plain-http",
    metavar="allow|refuse",
    help="Whether to accept plain HTTP on a node that has a certificate. [refuse if it requires tokens]",
)
@click.option(
    "--plain-peers", metavar="allow|refuse", help="Whether to accept peers without TLS, during a migration. [refuse]"
)
@click.option("--token-file", metavar="FILE", help="The root token, shared by all nodes. Enables authentication.")
@click.option(
    "--anonymous",
    metavar="allow|refuse",
    help="Whether to accept requests that have no token. Use allow while you roll out tokens to existing clients. "
    "[refuse]",
)
@click.option("--probes", metavar="open|token", help="Whether /livez, /readyz and /metrics need a token. [open]")
@click.option(
    "--state-bytes-max",
    metavar="SIZE|SHARE%",
    help="Memory quota for the data, such as 2GiB or 33%. Above it, writes of values are rejected. [33%]",
)
@click.option(
    "--groups",
    metavar="N|per-node|auto",
    help="Spread the keys over N Raft groups. per-node keeps one group per node as the cluster grows. auto uses 6 "
    "groups, or 12 with more than six nodes.",
)
@click.option(
    "--replicas",
    metavar="N",
    help="Voters per Raft group in a sharded cluster. With 3, writes are faster, but only one node may fail. [5]",
)
@click.option(
    "--zone",
    metavar="NAME",
    help="This node's failure domain, such as a host or rack. Each group's replicas are spread across zones.",
)
@click.option("--slow-request", metavar="TIME", help="Log the requests that take longer than this. [1s]")
@click.option("--log-level", metavar="LEVEL", help="debug, info, warning or error. [info]")
@click.option("--fault-port", metavar="PORT", help="For tests only: a port on 127.0.0.1 that injects faults.")
@click.option("--link-delay", metavar="TIME", help="For tests only: a delay added to each message from another node.")
@click.option("--flush-delay", metavar="TIME", help="For tests only: a delay added to each flush of the disk.")
@click.option("--config", metavar="FILE", help="dkv.toml with the same settings; flags and DKV_* override it.")
def serve(**flags: Any) -> None:
    """Run a node until SIGTERM. SIGHUP reloads its certificate and root token.

    With an empty data directory it bootstraps a new cluster, or joins one with --join. After that, the data directory
    determines its cluster. Each setting may also come from the environment (DKV_DATA_DIR, ...).

    \b
    Example:
      dkv serve --id n1 --rest 127.0.0.1:30001 --gossip 127.0.0.1:11001 --raft 127.0.0.1:17001 --data-dir n1
      dkv serve --id n2 --rest 127.0.0.1:30002 --gossip 127.0.0.1:11002 --raft 127.0.0.1:17002 --data-dir n2 \\
          --join 127.0.0.1:11001

    \b
    On each of three hosts, with its own name:
      dkv serve --id n1 --advertise n1.example --data-dir /var/lib/dkv \\
          --rest 0.0.0.0:7400 --gossip 0.0.0.0:7401 --raft 0.0.0.0:7402 \\
          --join n1.example:7401,n2.example:7401 --initial-members n1,n2,n3 \\
          --token-file token --secret-file secret --gossip-key gossip.key
    """
    if sys.flags.optimize:
        sys.exit(_refuse("python -O removes the assertions that keep the data safe: start dkv without it."))
    # During the imports, collection finds nothing and takes a tenth of the start-up time. The node enables it again.
    gc.disable()
    # These imports are not lazy, because a node must not import after an upgrade has replaced its files.
    from dkv.cluster.set_aside import with_room_advice
    from dkv.config import load
    from dkv.node.process import serve_node
    from dkv.node.variables import misspelt

    config = None
    refusal = ""
    try:
        config = load(flags, os.environ)
        serve_node(config)
    except* StartupError as group:
        refusal = str(_first(group))
    if refusal:
        for warning in misspelt(os.environ) if config is None else ():  # It may be why a setting is missing.
            click.echo(f"dkv: {warning}", err=True)
        sys.exit(_refuse(refusal if config is None else with_room_advice(refusal, config.data_dir)))


def main() -> None:
    """Run ``dkv``. If the help cannot be written, report that like any other failed output, without a traceback."""
    try:
        program(prog_name="dkv")
    except OSError as error:
        if traceback.extract_tb(error.__traceback__)[-1].name != click.echo.__name__:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Otherwise Python's buffer would fail again at exit.
        click.echo(f"dkv: cannot write to standard output: {error.strerror}", err=True)
        sys.exit(ClientExit.UNWRITTEN)


def _refuse(sentence: str) -> int:
    click.echo(f"dkv: {sentence}", err=True)
    return NodeExit.REFUSED


def _first(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
