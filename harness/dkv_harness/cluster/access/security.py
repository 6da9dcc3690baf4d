"""The certificates and tokens of a cluster of the testbed: making them, renewing them and using them."""

import fcntl
import os
import shlex
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
lazy import secrets

from dkv.protocol.auth import first_token_in
from dkv_harness.cluster.access.exchange import Credentials
from dkv_harness.cluster.configuration.roster import Node, Roster
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.cluster.processes.dkv_command import run_dkv

TOKEN_BYTES = 32
HANDSHAKE_S = 2.0


def prepare(run_dir: RunDir, roster: Roster) -> None:
    """Create the certificates, the root token and the secret that the nodes need to start.

    Certificates are always issued anew, because those of a stopped cluster may have expired.
    """
    if roster.tls or roster.tokens:
        run_dir.secrets.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not roster.tls:  # A failed `up` may have left these files, and `credentials` would use them.
        run_dir.authority.unlink(missing_ok=True)
    if not roster.tokens:
        run_dir.root_token.unlink(missing_ok=True)
    if roster.tls:
        renew(run_dir, roster)
    if roster.tokens:
        _make_secret(run_dir.root_token)
    if roster.production:
        _make_secret(run_dir.secret)


def _make_secret(path: Path) -> None:
    if not path.exists():
        path.touch(mode=0o600)
        path.write_text(secrets.token_urlsafe(TOKEN_BYTES) + "\n")


def credentials(run_dir: RunDir) -> Credentials:
    """Return the root credentials of the cluster in this directory."""
    return Credentials(
        run_dir.authority if run_dir.authority.exists() else None,
        first_token_in(run_dir.root_token.read_bytes()) if run_dir.root_token.exists() else None,
    )


def client_credentials(run_dir: RunDir, roster: Roster) -> Credentials:
    """Return the credentials that clients use.

    If the cluster requires tokens, this creates a token that may read and write all keys but has no admin rights.
    """
    root = credentials(run_dir)
    if not roster.tokens:
        return root
    # The name is random, because a cluster restored from a backup has the original cluster's token already.
    name = f"testbed-{secrets.token_hex(4)}"
    grants = ("--read", "", "--write", "")
    return replace(root, token=run_dkv("token", "create", name, *grants, *flags(run_dir, roster)).strip())


def flags(run_dir: RunDir, roster: Roster) -> list[str]:
    """Return the options with which a ``dkv`` command reaches this cluster."""
    return [
        *("--nodes", ",".join(node.rest for node in roster.nodes)),
        *(("--tls-ca", str(run_dir.authority)) if roster.tls else ()),
        *(("--token-file", str(run_dir.root_token)) if roster.tokens else ()),
    ]


def variables(run_dir: RunDir) -> dict[str, str]:
    """Return the environment variables that give dkv's clients the CA certificate and the root token, if any."""
    files = {"DKV_TLS_CA": run_dir.authority, "DKV_TOKEN_FILE": run_dir.root_token}
    return {name: str(path) for name, path in files.items() if path.exists()}


def exports(run_dir: RunDir) -> list[str]:
    """Return the shell's ``export`` lines for those variables."""
    return [f"export {name}={shlex.quote(path)}" for name, path in variables(run_dir).items()]


def renew(run_dir: RunDir, roster: Roster) -> None:
    """Give every node a new key and certificate from the same authority."""
    with _issuing(run_dir):
        _issue(run_dir, {node.name: node.rest.rpartition(":")[0] for node in roster.nodes})


@contextmanager
def next_node_certified(run_dir: RunDir, host: str) -> Iterator[None]:
    """A context manager that issues a certificate for the next node to be added, if the cluster uses TLS.

    Add the node inside the ``with`` block. A lock is held meanwhile, so that a concurrent ``add`` cannot take the node
    name for which the certificate was issued.
    """
    if not run_dir.authority.exists():
        yield
        return
    with _issuing(run_dir):
        if (roster := run_dir.load()) is not None:
            _issue(run_dir, {f"n{roster.next_number}": host})
        yield


def serves_newest(run_dir: RunDir, node: Node) -> bool:
    """Whether the node has loaded its current certificate file, as checked by opening a new TLS connection."""
    context = credentials(run_dir).context()
    host, _, port = node.rest.rpartition(":")
    assert context is not None, "a certificate was requested from a cluster without TLS"
    newest = ssl.PEM_cert_to_DER_cert(run_dir.certificate(node.name).read_text())
    try:
        with (
            socket.create_connection((host, int(port)), HANDSHAKE_S) as plain,
            context.wrap_socket(plain, server_hostname=host) as secured,
        ):
            return secured.getpeercert(binary_form=True) == newest
    except OSError:
        return False


@contextmanager
def _issuing(run_dir: RunDir) -> Iterator[None]:
    descriptor = os.open(run_dir.secrets, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _issue(run_dir: RunDir, hosts: Mapping[str, str]) -> None:
    run_dkv("certs", run_dir.secrets, *(f"{name}={host}" for name, host in hosts.items()))
