"""Which nodes to load: those that a flag names, else the run directory's cluster, else those of ``DKV_NODES``."""

from __future__ import annotations

import http.client
import random
import ssl
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dkv.client.arguments import credentials
from dkv.client.dialling import tls_for
from dkv.client.nodes import Nodes, parse_address, parse_addresses
from dkv.protocol.auth import first_token_in
from dkv_harness.cluster.rundir import RunDir, find
from dkv_harness.errors import HarnessError
from dkv_harness.load.replies import document

ASK_S = 3.0
VARIABLE = "DKV_NODES"


class NoCluster(Exception):
    """There is no cluster to load. The message says what to do."""


class NoneNamed(NoCluster):
    """No cluster was named and none runs, so a temporary one may be started."""


@dataclass(frozen=True, slots=True)
class Access:
    """The token that the nodes are shown and the authorities that vouch for them, if the cluster has either."""

    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None

    @property
    def scheme(self) -> str:
        """The scheme of the nodes' URLs."""
        return "http" if self.tls is None else "https"

    def get(self, address: str, path: str, timeout_s: float) -> dict[str, Any]:
        """The JSON object of the reply, {} if it has none. Raises OSError or HTTPException."""
        return document(self.read(address, path, timeout_s))

    def read(self, address: str, path: str, timeout_s: float) -> bytes:
        """The body of the reply. Raises as ``get`` does."""
        authority, slash, prefix = address.partition("/")  # A proxy may serve the nodes under a path.
        if self.tls is None:
            connection = http.client.HTTPConnection(authority, timeout=timeout_s)
        else:
            connection = http.client.HTTPSConnection(authority, timeout=timeout_s, context=self.tls)
        try:
            connection.request("GET", slash + prefix + path, headers=credentials(self.token))
            return connection.getresponse().read()
        finally:
            connection.close()


OPEN = Access()


@dataclass(frozen=True, slots=True)
class Target:
    """A cluster to load. ``source`` says where it is from. ``run_dir``: of the testbed that runs it, if one does.
    ``follows``: its members are asked for during the test; a list of addresses is taken as it is."""

    addresses: tuple[str, ...]
    access: Access
    source: str
    run_dir: RunDir | None = None
    follows: bool = False

    def for_workers(self, *, is_temporary: bool) -> dict[str, Any]:
        """What ``of_master`` reads. It has no secret: Locust's port has no authentication."""
        kind = "temporary" if is_temporary else "testbed" if self.run_dir else "named"
        return {"addresses": self.addresses, "kind": kind, "scheme": self.access.scheme, "follows": self.follows}


def find_target(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """The cluster to load. Raises NoneNamed if none is named or runs, and NoCluster for other trouble."""
    if host:
        return _named(host, "--host", environ)
    try:
        addresses = _started(run_dir)
    except NoneNamed as error:
        if run_dir:
            raise NoCluster(str(error)) from None
        if environ.get(VARIABLE, "").strip():
            return _named(environ[VARIABLE], VARIABLE, environ)
        raise
    directory, access = _directory(run_dir), find_access(None, run_dir, environ)
    return Target(tuple(addresses), access, f"the run directory {directory.path}", directory, follows=True)


def _named(text: str, source: str, environ: Mapping[str, str]) -> Target:
    access, addresses = find_access(text, None, environ), _given(text, source)
    if len(addresses) > 1:
        return Target(tuple(addresses), access, source)
    members, is_direct = _members(addresses[0], access)
    return Target(tuple(members), access, source, follows=is_direct)


def of_master(told: Mapping[str, Any], run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """At a worker: the cluster that the master has named. A testbed's token is sent only to nodes of its run directory.
    Raises NoCluster."""
    addresses = tuple(told["addresses"])
    if told["kind"] == "temporary":
        access = OPEN
    else:
        is_here = False
        with suppress(NoCluster):
            is_here = told["kind"] == "testbed" and set(addresses) <= set(_started(run_dir))
        access = find_access(None if is_here else f"{told['scheme']}://{addresses[0]}", run_dir, environ)
    return Target(addresses, access, "the master", follows=told["follows"])


def find_access(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Access:
    """The token and the authority, by the variables that dkv's commands read. They are not flags, since a master sends
    flags to its workers and shows them on its page. Without ``host`` the testbed's own files are the default. Raises
    NoCluster."""
    token_file, ca = environ.get("DKV_TOKEN_FILE") or None, environ.get("DKV_TLS_CA") or None
    if not host:
        directory = _directory(run_dir)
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
    addresses = _given(host, "--host") if host else _started(run_dir)
    if len(addresses) == 1:
        addresses, _ = _members(addresses[0], access)
    return Nodes(addresses, rng)


def _given(text: str, source: str) -> list[str]:
    try:
        return parse_addresses(text)
    except ValueError as error:
        raise NoCluster(f"{source}: {error}") from error


def _directory(run_dir: str | None) -> RunDir:
    try:
        return find(run_dir or None)  # Locust gives what was not asked for as an empty text
    except HarnessError as error:
        raise NoCluster(str(error)) from error


def _started(run_dir: str | None) -> list[str]:
    directory = _directory(run_dir)
    try:
        roster = directory.load()
    except HarnessError as error:
        raise NoCluster(str(error)) from error
    if roster is None or directory.supervisor_pid() is None:
        other = "" if run_dir else f" or {VARIABLE}, or have temporary ones started by --dkv-nodes 3"
        raise NoneNamed(
            f"no cluster is running in {directory.path}: start one with `dkv-harness up`, name nodes by --host{other}"
        )
    return [node.rest for node in roster.nodes]


def _members(address: str, access: Access) -> tuple[list[str], bool]:
    """The node at ``address`` first, and each under one name; and whether that node can be reached by its own."""
    try:
        reply = access.get(address, "/nodes", ASK_S)
        if reply.get("code") == "UNAUTHORIZED":
            raise NoCluster(f"the node at {address} wants a token that it knows: name its file in DKV_TOKEN_FILE")
        members = advertised(reply)
    except ssl.SSLError as error:
        raise NoCluster(f"no TLS with the node at {address}: {error}; DKV_TLS_CA names its authority") from error
    except (OSError, UnicodeError, http.client.HTTPException) as error:
        raise NoCluster(f"the node at {address} does not answer: {error}") from error
    own = members.pop(str(reply.get("node")), address)
    # Redirects and the table of slots name it as it advertises itself, so that is its name if it works from here.
    is_direct = own == address or _is_same(reply, own, access)
    return list(dict.fromkeys([own if is_direct else address, *members.values()])), is_direct


def advertised(reply: Mapping[str, Any], known: Collection[str] | None = None) -> dict[str, str]:
    """Name → address, by a reply to ``GET /nodes``. Empty if it answers, but not in a way that names nodes."""
    try:
        members = [member for member in reply["members"] if member["rest"] and _serves(member, known)]
        return {str(member["id"]): parse_address(member["rest"]) for member in members}
    except (ValueError, KeyError, TypeError):
        return {}


def _serves(member: Mapping[str, Any], known: Collection[str] | None) -> bool:
    """Whether a member should get requests. One that is not among the ``known`` is catching up until it votes."""
    return known is None or member["rest"] in known or member.get("voter") is not False


def _is_same(reply: Mapping[str, Any], address: str, access: Access) -> bool:
    try:
        other = access.get(address, "/nodes", ASK_S)
    except (OSError, UnicodeError, http.client.HTTPException):
        return False
    return all(other.get(field) == reply.get(field) for field in ("node", "cluster"))
