"""Which nodes to load: those that ``--host`` names, else the cluster that ``dkv-harness up`` started."""

from __future__ import annotations

import http.client
import random
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dkv.client.arguments import credentials
from dkv.client.dialling import tls_for
from dkv.client.nodes import Nodes, parse_address
from dkv.protocol.auth import first_token_in
from dkv_harness.bench.load.replies import document
from dkv_harness.cluster.rundir import find
from dkv_harness.errors import HarnessError

ASK_S = 3.0


class NoCluster(Exception):
    """Nothing to load; says what to do."""


@dataclass(frozen=True, slots=True)
class Access:
    """The token that the nodes are shown and the authorities that vouch for them, if the cluster has either."""

    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None

    @property
    def scheme(self) -> str:
        """Of the nodes' URLs."""
        return "http" if self.tls is None else "https"

    def get(self, address: str, path: str, timeout_s: float) -> dict[str, Any]:
        """The JSON object of the reply, {} if it has none. Raises OSError or HTTPException."""
        return document(self.read(address, path, timeout_s))

    def read(self, address: str, path: str, timeout_s: float) -> bytes:
        """The body of the reply. Raises as ``get`` does."""
        if self.tls is None:
            connection = http.client.HTTPConnection(address, timeout=timeout_s)
        else:
            connection = http.client.HTTPSConnection(address, timeout=timeout_s, context=self.tls)
        try:
            connection.request("GET", path, headers=credentials(self.token))
            return connection.getresponse().read()
        finally:
            connection.close()


OPEN = Access()


def find_access(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Access:
    """By the variables that dkv's commands read. They are no flags, since a master sends those to its workers and shows
    them in its web interface. Without ``host`` the testbed's own files are the default. Raises NoCluster."""
    token_file, ca = environ.get("DKV_TOKEN_FILE") or None, environ.get("DKV_TLS_CA") or None
    if not host:
        directory = find(run_dir or None)
        token_file, ca = token_file or _if_there(directory.root_token), ca or _if_there(directory.authority)
    try:
        token = None if token_file is None else first_token_in(Path(token_file).read_bytes())
        credentials(token)
    except (OSError, ValueError) as error:
        raise NoCluster(f"DKV_TOKEN_FILE: no token can be read from {token_file}: {error}") from error
    try:
        return Access(token, tls_for([host or ""], ca))
    except ValueError as error:
        raise NoCluster(f"DKV_TLS_CA: {error}") from error


def _if_there(path: Path) -> str | None:
    return str(path) if path.exists() else None


def find_nodes(host: str | None, run_dir: str | None, rng: random.Random, access: Access = OPEN) -> Nodes:
    """``host``: one address, whose node is asked for the others, or several with commas. Raises NoCluster."""
    addresses = _given(host) if host else _started(run_dir)
    if len(addresses) == 1:
        addresses = _members(addresses[0], access)
    return Nodes(addresses, rng)


def _given(host: str) -> list[str]:
    try:
        return [parse_address(part.strip()) for part in host.split(",") if part.strip()]
    except ValueError as error:
        raise NoCluster(f"--host: {error}") from error


def _started(run_dir: str | None) -> list[str]:
    directory = find(run_dir or None)  # Locust gives what was not asked for as an empty text
    try:
        roster = directory.load()
    except HarnessError as error:
        raise NoCluster(str(error)) from error
    if roster is None or directory.supervisor_pid() is None:
        raise NoCluster(
            f"no cluster is running in {directory.path}: start one with `dkv-harness up`, or name nodes by --host"
        )
    return [node.rest for node in roster.nodes]


def _members(address: str, access: Access) -> list[str]:
    try:
        reply = access.get(address, "/nodes", ASK_S)
        if reply.get("code") == "UNAUTHORIZED":
            raise NoCluster(f"the node at {address} wants a token that it knows: name its file in DKV_TOKEN_FILE")
        return list(dict.fromkeys([address, *(member["rest"] for member in reply["members"] if member["rest"])]))
    except ssl.SSLError as error:
        raise NoCluster(f"no TLS with the node at {address}: {error}; DKV_TLS_CA names its authority") from error
    except (OSError, http.client.HTTPException) as error:
        raise NoCluster(f"the node at {address} does not answer: {error}") from error
    except (ValueError, KeyError, TypeError):
        return [address]  # it answers, but not in a way that names others: load this one
