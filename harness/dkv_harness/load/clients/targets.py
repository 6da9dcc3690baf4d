"""Finds the nodes to put under load, and the credentials for them.

The nodes are those of ``--host``, else those that the testbed runs in its run directory, else those of ``DKV_NODES``.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from dkv.client.kernel.nodes import parse_address, parse_addresses
from dkv.client.requests.arguments import credentials
from dkv.client.transport.trust import tls_for
from dkv.protocol.auth import first_token_in
from dkv_harness.cluster.access.exchange import KeptConnections, Unanswered, exchange
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir, find
from dkv_harness.errors import HarnessError
from dkv_harness.load.clients.replies import document
from dkv_harness.runtime.masking import hide

ASK_S = 3.0
VARIABLE = "DKV_NODES"
TOKEN_VARIABLE = "DKV_TOKEN_FILE"
CA_VARIABLE = "DKV_TLS_CA"
OTHER_CLUSTER = "--host (not those of --dkv-run-dir)"


class NoCluster(Exception):
    """There is no cluster to load. The message says what to do."""


class NoneNamed(NoCluster):
    """No cluster was named and none runs, so a temporary one may be started."""


@dataclass(frozen=True, slots=True)
class Access:
    """The API token and the TLS context for requests to the nodes, if the cluster needs them."""

    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None

    @property
    def scheme(self) -> str:
        """The scheme of the nodes' URLs."""
        return "http" if self.tls is None else "https"

    @property
    def headers(self) -> dict[str, str]:
        return credentials(self.token)

    def context(self) -> ssl.SSLContext | None:
        return self.tls

    def get(self, address: str, path: str, timeout_s: float, kept: KeptConnections | None = None) -> dict[str, Any]:
        """GET ``path`` and return the reply's JSON object, or {} if it has none. Raises Unanswered."""
        return document(self.read(address, path, timeout_s, kept))

    def read(self, address: str, path: str, timeout_s: float, kept: KeptConnections | None = None) -> bytes:
        """GET ``path`` and return the reply's body. Raises Unanswered."""
        return exchange(address, "GET", path, timeout_s=timeout_s, credentials=self, kept=kept).raw


OPEN = Access()


@dataclass(frozen=True, slots=True)
class Target:
    """A cluster to put under load.

    - ``source``: where the addresses came from, for messages.
    - ``run_dir``: the testbed's run directory, if the testbed runs the cluster.
    - ``follows``: whether membership changes are followed during the test. An explicit list of addresses is not.
    - ``is_typed``: whether only a visitor of Locust's page has named the cluster, which therefore gets no token.
    - ``conditions``: those of a testbed's cluster in words, such as "production, flush 2 ms".
    - ``is_balanced``: whether raw users send each request to the next address, and never remember a leader.
    - ``behind``: the members, if the only address is that of a balancer or another proxy.
    - ``reaches_members``: whether those answer from here, so that they can be polled.
    """

    addresses: tuple[str, ...]
    access: Access
    source: str
    run_dir: RunDir | None = None
    follows: bool = False
    is_typed: bool = False
    conditions: str = ""
    is_balanced: bool = False
    behind: tuple[str, ...] = ()
    reaches_members: bool = True

    def for_workers(self, *, is_temporary: bool) -> dict[str, Any]:
        """Describe the target for the workers' ``of_master``. It has no secrets: Locust's port is unauthenticated."""
        kind = "temporary" if is_temporary else "typed" if self.is_typed else "testbed" if self.run_dir else "named"
        return {
            "addresses": self.addresses,
            "kind": kind,
            "scheme": self.access.scheme,
            "follows": self.follows,
            "is_balanced": self.is_balanced,
        }


NO_NODES = Target((), OPEN, "no cluster")
"""The target of a test of an application alone."""


def find_target(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """Find the cluster to test. Raises NoneNamed if none is named or running, and NoCluster for other problems."""
    if host:
        target = _named(host, "--host", environ)
        with suppress(NoneNamed):
            if run_dir and set(target.behind or target.addresses) <= set(_started(run_dir)):
                return _of_testbed(target, run_dir)
        return replace(target, source=OTHER_CLUSTER) if run_dir else target
    try:
        addresses = _started(run_dir)
    except NoneNamed as error:
        if run_dir:
            raise NoCluster(str(error)) from None
        if environ.get(VARIABLE, "").strip():
            return _named(environ[VARIABLE], VARIABLE, environ)
        raise
    directory = _directory(run_dir)
    access = find_access(None, run_dir, environ)
    return _of_testbed(Target(tuple(addresses), access, f"the run directory {directory.path}", follows=True), run_dir)


def _of_testbed(target: Target, run_dir: str | None) -> Target:
    """Add what the testbed knows of its cluster. One with the settings of production would stand behind a balancer."""
    roster = _running(run_dir)
    is_balanced = target.is_balanced or roster.production
    return replace(target, run_dir=_directory(run_dir), conditions=roster.conditions, is_balanced=is_balanced)


def typed_target(host: str, run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """Find the cluster of a host that a visitor of Locust's page has typed. Raises NoCluster."""
    return replace(find_target(host, run_dir, {**environ, TOKEN_VARIABLE: ""}), is_typed=True)


def _named(text: str, source: str, environ: Mapping[str, str]) -> Target:
    access = find_access(text, None, environ)
    addresses = _given(text, source)
    if len(addresses) > 1:
        return Target(tuple(addresses), access, source)
    (address,) = addresses
    reply = _ask_for_members(address, access)
    members = advertised(reply)
    own = members.pop(str(reply.get("node")), address)
    others = tuple(members.values())
    is_direct = own == address or _is_same(reply, own, access)
    if not is_name_of(address, own):
        return Target((address,), access, source, is_balanced=True, behind=(own, *others), reaches_members=is_direct)
    # Redirects and the table of slots use the advertised address, so prefer it if it works from here.
    first = own if is_direct else address
    return Target(tuple(dict.fromkeys([first, *others])), access, source, follows=is_direct)


def is_name_of(named: str, member: str) -> bool:
    """Whether ``named`` is the address ``member`` under any name. Replies cannot tell, since a proxy passes them on."""
    if named == member:
        return True
    named_url = urlsplit(f"//{named}")
    member_url = urlsplit(f"//{member}")
    if (named_url.port, named_url.path) != (member_url.port, member_url.path):
        return False
    ips = _resolved(named_url.hostname)
    if any(ip_address(ip).is_loopback or ip_address(ip).is_unspecified for ip in ips):
        ips |= _own_ips()  # A node of this machine may listen on all interfaces, and advertise any of them.
    return not ips.isdisjoint(_resolved(member_url.hostname))


def _resolved(host: str | None) -> set[str]:
    try:
        return {str(address[0]) for *_, address in socket.getaddrinfo(host, None)}
    except (OSError, UnicodeError):
        return set()


def _own_ips() -> set[str]:
    return {each.address for interface in psutil.net_if_addrs().values() for each in interface}


def of_master(description: Mapping[str, Any], run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """At a worker: build the target that the master described in ``description``. Raises NoCluster.

    The token in a testbed's run directory is used only if all addresses belong to that directory's nodes.
    """
    addresses = tuple(description["addresses"])
    if description["kind"] == "typed":
        environ = {**environ, TOKEN_VARIABLE: ""}
    if description["kind"] == "temporary" or not addresses:
        access = OPEN
    else:
        is_here = local_run_dir(description, run_dir) is not None
        access = find_access(None if is_here else f"{description['scheme']}://{addresses[0]}", run_dir, environ)
    is_balanced = description.get("is_balanced", False)
    return Target(addresses, access, "the master", follows=description["follows"], is_balanced=is_balanced)


def local_run_dir(description: Mapping[str, Any], run_dir: str | None) -> RunDir | None:
    """At a worker: return the run directory if the master's testbed cluster runs in it, on this machine."""
    with suppress(NoCluster):
        if description["kind"] == "testbed" and set(description["addresses"]) <= set(_started(run_dir)):
            return _directory(run_dir)
    return None


def find_access(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Access:
    """Load the token and the certificate authority named by DKV_TOKEN_FILE and DKV_TLS_CA. Raises NoCluster.

    Without ``host``, they default to the testbed's own files. They are not flags, because a master sends its flags to
    the workers and shows them in the web UI.
    """
    token_file = environ.get(TOKEN_VARIABLE) or None
    ca = environ.get(CA_VARIABLE) or None
    if not host:
        directory = _directory(run_dir)
        token_file = token_file or _if_there(directory.root_token)
        ca = ca or _if_there(directory.authority)
    try:
        token = None if token_file is None else first_token_in(Path(token_file).read_bytes())
        hide(token or "")
        credentials(token)
    except (OSError, ValueError) as error:
        raise NoCluster(f"DKV_TOKEN_FILE: no token can be read from {token_file}: {error}") from error
    try:
        return Access(token, tls_for([host or ""], ca))
    except ValueError as error:
        raise NoCluster(f"DKV_TLS_CA: {error}") from error


def _if_there(path: Path) -> str | None:
    return str(path) if path.exists() else None


def _given(text: str, source: str) -> list[str]:
    try:
        return parse_addresses(text)
    except ValueError as error:
        raise NoCluster(f"{source}: {error}") from error


def _directory(run_dir: str | None) -> RunDir:
    try:
        return find(run_dir or None)  # Locust passes "" for a flag that was not given.
    except HarnessError as error:
        raise NoCluster(str(error)) from error


def _started(run_dir: str | None) -> list[str]:
    return [node.rest for node in _running(run_dir).nodes]


def _running(run_dir: str | None) -> Roster:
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
    return roster


def _ask_for_members(address: str, access: Access) -> dict[str, Any]:
    """Return the reply to ``GET /nodes``. Raises NoCluster."""
    try:
        reply = access.get(address, "/nodes", ASK_S)
        if reply.get("code") == "UNAUTHORIZED":
            raise NoCluster(
                f"the node at {address} requires a valid token: name its file in DKV_TOKEN_FILE, and name the node "
                "with --host or DKV_NODES. The token is not sent to a host that is typed into Locust's web UI"
            )
    except Unanswered as error:
        cause = error.__cause__
        if isinstance(cause, ssl.SSLError):
            raise NoCluster(
                f"TLS with the node at {address} failed: {cause}; set DKV_TLS_CA to the file of its CA certificate"
            ) from error
        raise NoCluster(f"the node at {address} does not answer: {cause}") from error
    except UnicodeError as error:
        raise NoCluster(f"the node at {address} does not answer: {error}") from error
    return reply


def advertised(reply: Mapping[str, Any], known: Collection[str] | None = None) -> dict[str, str]:
    """Map member ids to addresses, given a reply to ``GET /nodes``; empty if the reply is not of the expected form.

    If the ``known`` addresses are given, new members that do not vote yet are left out.
    """
    try:
        members = [member for member in reply["members"] if member["rest"] and _serves(member, known)]
        return {str(member["id"]): parse_address(member["rest"]) for member in members}
    except (ValueError, KeyError, TypeError):
        return {}


def _serves(member: Mapping[str, Any], known: Collection[str] | None) -> bool:
    """Return whether a member should get requests. One that is not yet ``known`` is catching up until it votes."""
    return known is None or member["rest"] in known or member.get("voter") is not False


def _is_same(reply: Mapping[str, Any], address: str, access: Access) -> bool:
    try:
        other = access.get(address, "/nodes", ASK_S)
    except (Unanswered, UnicodeError):
        return False
    return all(other.get(field) == reply.get(field) for field in ("node", "cluster"))
