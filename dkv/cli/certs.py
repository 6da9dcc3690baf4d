"""The command ``dkv certs`` makes a cluster's first certificates, and renews them."""

import ipaddress
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from dkv.cli.commands import complain, explained, print_line, print_rows
from dkv.errors import ClientExit, StartupError, exit_codes
from dkv.notation import quoted
from dkv.runtime import linux
from dkv.runtime.certificates import HOST_NAME, Certificates, Unfit
from dkv.runtime.user_files import pem_encoding_hint
lazy from dkv.cli.authority import Authority, Pair, hosts_in, new_authority

_NODE: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")
DAYS_MAX: Final = 3650


def certs_commands() -> list[click.Command]:
    """Return the commands that ``dkv`` adds from this module."""
    return [_certs]


def _parse_nodes(context: click.Context, parameter: click.Parameter, texts: Sequence[str]) -> dict[str, list[str]]:
    nodes: dict[str, list[str]] = {}
    for text in texts:
        name, _, hosts = text.partition("=")
        if not _NODE.fullmatch(name):
            raise click.BadParameter(
                f"{quoted(name)} is not a valid node name. Write NAME or NAME=HOST, as in n1=db1.example."
            )
        if name == "ca" or name.endswith("-key"):
            raise click.BadParameter(f"{name}.pem would be mistaken for the CA or a key; choose another name.")
        nodes.setdefault(name, []).extend(_parse_host(host) for host in hosts.split(",") if host)
    return nodes


def _parse_host(text: str) -> str:
    try:
        return text if HOST_NAME.fullmatch(text) else str(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        raise click.BadParameter(
            f"{quoted(text)} is neither a host's name nor an IP address; leave ports out."
        ) from None


@click.command("certs", epilog=exit_codes("dkv"))
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@click.argument("nodes", metavar="NAME[=HOST,...]...", nargs=-1, required=True, callback=_parse_nodes)
@click.option("--days", type=float, default=365, metavar="DAYS", help="How long the certificates are valid. [365]")
def _certs(directory: Path, nodes: Mapping[str, list[str]], days: float) -> None:
    """Create a certificate for each node, and a CA that signs them.

    NAME is the node's --id, and the HOSTs are the names and addresses that clients use; loopback is always included. An
    existing CA in DIR is reused, so the same command renews certificates or adds a node. Without HOSTs, a renewed
    certificate keeps those that it has. To use your own root or intermediate CA, put it in DIR as ca.pem and
    ca-key.pem.

    \b
    Examples:
      dkv certs tls n1 n2 n3
      dkv certs tls n1=db1.example,192.0.2.1 n2=db2.example --days 90
    """
    if not 0 < days <= DAYS_MAX:
        raise click.BadParameter(
            f"{days:g} is out of range: it must be above 0 and at most {DAYS_MAX}.", param_hint="'--days'"
        )
    nodes = {name: hosts or _former_hosts(directory, name) for name, hosts in nodes.items()}
    try:
        pairs, has_issuer_listed = _issue(directory, nodes, days)
    except (OSError, ValueError) as error:
        complain(f"{directory}: {error}. Fix that and retry, or use an empty directory.")
        raise click.exceptions.Exit(ClientExit.REFUSED) from None
    rows = [
        {
            "node": name,
            "--tls-cert": str(directory / f"{name}.pem"),
            "--tls-key": str(directory / f"{name}-key.pem"),
            "valid until": f"{pair.ends:%Y-%m-%d %H:%M} UTC",
            "hosts": ", ".join([*nodes[name], "loopback"]),
        }
        for name, pair in pairs.items()
    ]
    with explained():
        print_rows(rows, color=False)
        print_line(
            f"Nodes and clients get --tls-ca {directory / 'ca.pem'}. Keep {directory / 'ca-key.pem'} to yourself."
        )
    if has_issuer_listed:
        complain(
            f"{directory / 'ca.pem'} also holds a CA above the one that signs, so a node that trusts this file accepts "
            "every certificate under that CA as a node. Give the nodes a --tls-ca with only the signing CA."
        )


def _former_hosts(directory: Path, name: str) -> list[str]:
    path = directory / f"{name}.pem"
    try:
        return hosts_in(path.read_bytes(), name)
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError, ValueError:
        complain(f"{path} cannot be read, so its hosts are not kept. If it had any, rerun with {name}=HOST,...")
        return []


def _issue(directory: Path, nodes: Mapping[str, list[str]], days: float) -> tuple[dict[str, Pair], bool]:
    """Create a certificate and a key for each node, and write them into ``directory``.

    Returns them by node name, together with a flag. The flag says that the signing CA is an intermediate one, and that
    ``ca.pem`` also contains its parent CA.
    """
    now = datetime.now(UTC)
    files = (directory / "ca.pem", directory / "ca-key.pem")
    directory.mkdir(parents=True, exist_ok=True)
    if not any(path.exists() for path in files):
        write_pair(directory, "ca", new_authority(now))
    try:
        authority = Authority(*(path.read_bytes() for path in files))
        pairs = {name: authority.issue(name, hosts, now, days) for name, hosts in nodes.items()}
        _try_out(pairs, files[0])
    except (OSError, StartupError, ValueError) as error:
        why = error.why if isinstance(error, Unfit) else pem_encoding_hint(*files) or str(error).rstrip(".")
        raise ValueError(f"ca.pem and ca-key.pem cannot sign, so nothing was written: {why}") from None
    for name, pair in pairs.items():
        write_pair(directory, name, pair)
    return pairs, authority.has_issuer_listed


def _try_out(pairs: Mapping[str, Pair], ca: Path) -> None:
    """Test each certificate by loading it as its node would. Raises ``StartupError``.

    An authority from another tool may have constraints that make the certificate invalid.
    """
    with tempfile.TemporaryDirectory(dir=ca.parent, prefix=".trial.") as folder:
        cert = Path(folder, "certificate.pem")
        key = Path(folder, "key.pem")
        for name, pair in pairs.items():
            cert.write_bytes(pair.certificate)
            key.write_bytes(pair.key)
            Certificates(cert, key, ca, name)


def write_pair(directory: Path, name: str, pair: Pair) -> None:
    """Write a certificate and its key, each atomically. The key is never readable by other users."""
    for file_name, content, mode in ((f"{name}-key.pem", pair.key, 0o600), (f"{name}.pem", pair.certificate, 0o644)):
        descriptor, partial = tempfile.mkstemp(dir=directory, prefix=f".{file_name}.")
        try:
            with open(descriptor, "wb") as file:
                file.write(content)
                file.flush()
                os.fchmod(descriptor, mode)
                linux.sync(descriptor)
            os.replace(partial, directory / file_name)
        finally:
            Path(partial).unlink(missing_ok=True)
