"""Finds the nodes to put under load, and the credentials for them.

The nodes are those of ``--host``, else those that the testbed runs in its run directory, else those of ``DKV_NODES``.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from dkv.client.kernel.nodes import parse_addresses
from dkv.client.requests.arguments import credentials
from dkv.client.transport.trust import tls_for
from dkv.protocol.auth import first_token_in
from dkv_harness.cluster.access import applications
from dkv_harness.cluster.access.exchange import KeptConnections, Unanswered, exchange
from dkv_harness.cluster.configuration.roster import Roster
from dkv_harness.cluster.configuration.rundir import RunDir, find
from dkv_harness.errors import HarnessError
from dkv_harness.load.clients.member_addresses import advertised, is_name_of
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
    """Raised if no cluster was specified and none is running. The caller may then start a temporary cluster."""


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
    """A cluster to put under load."""

    addresses: tuple[str, ...]
    """The addresses to which the users send their requests."""
    access: Access
    source: str
    """Where the addresses came from, for messages."""
    run_dir: RunDir | None = None
    """The testbed's run directory, if the testbed runs the cluster."""
    follows_members: bool = False
    """Whether nodes that join or leave during the test are added to ``addresses`` or removed. A given list is kept."""
    is_from_visitor: bool = False
    """Whether the host was typed into Locust's page without a login. Such a host gets no token."""
    conditions: str = ""
    """The conditions of a testbed cluster as text, such as "production, flush 2 ms"."""
    is_balanced: bool = False
    """Whether users of the ``raw`` client send each request to the next address, and never remember a leader."""
    members_behind_proxy: tuple[str, ...] = ()
    """The members' own addresses, if the only one of ``addresses`` is that of a load balancer or another proxy."""
    are_members_reachable: bool = True
    """Whether ``members_behind_proxy`` answer from this machine, so that they can be polled."""
    uses_links: bool = False
    """Whether ``addresses`` are an application's links to the testbed's nodes, on which ``app-`` events act."""

    def for_workers(self, *, is_temporary: bool) -> dict[str, Any]:
        """Return a description of this target that Locust's master sends to its workers, which pass it to
        ``of_master``.

        It contains no secrets, because the port between master and workers is unauthenticated.
        """
        kind = "testbed" if self.run_dir else "named"
        if is_temporary:
            kind = "temporary"
        elif self.is_from_visitor:
            kind = "typed"
        return {
            "addresses": self.addresses,
            "kind": kind,
            "scheme": self.access.scheme,
            "follows": self.follows_members,
            "is_balanced": self.is_balanced,
        }


NO_NODES = Target((), OPEN, "no cluster")
"""A target without any nodes, for a load test that exercises only an application and no cluster."""


def find_target(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """Find the cluster to test. Raises NoneNamed if none is named or running, and NoCluster for other problems."""
    if host:
        target = _target_at(host, "--host", environ)
        return _matched_with_testbed(target, run_dir) if run_dir else target
    try:
        addresses = _testbed_addresses(run_dir)
    except NoneNamed as error:
        if run_dir:
            raise NoCluster(str(error)) from None
        if environ.get(VARIABLE, "").strip():
            return _target_at(environ[VARIABLE], VARIABLE, environ)
        raise
    directory = _find_run_dir(run_dir)
    access = find_access(None, run_dir, environ)
    target = Target(tuple(addresses), access, f"the run directory {directory.path}", follows_members=True)
    return _with_testbed(target, run_dir)


def _matched_with_testbed(target: Target, run_dir: str) -> Target:
    """Add the testbed to the target of ``--host``, if its addresses lead to the nodes in that run directory."""
    with suppress(NoneNamed):
        if set(target.members_behind_proxy or target.addresses) <= set(_testbed_addresses(run_dir)):
            return _with_testbed(target, run_dir)
        if set(target.addresses) <= set(nodes_by_link(_find_run_dir(run_dir))):
            # Like any client of that application, the users get its links to the nodes that join.
            return _with_testbed(replace(target, uses_links=True, follows_members=True), run_dir)
    return replace(target, source=OTHER_CLUSTER)


def nodes_by_link(run_dir: RunDir) -> dict[str, str]:
    """Map the addresses of the testbed's applications to the names of their nodes. Empty if the testbed cannot tell."""
    try:
        return applications.nodes_by_link(run_dir)
    except HarnessError:
        return {}


def _with_testbed(target: Target, run_dir: str | None) -> Target:
    """Add the testbed's run directory and conditions to the target.

    A cluster of ``up --production`` gets balanced requests, since a real one would have a load balancer.
    """
    roster = _running_roster(run_dir)
    is_balanced = target.is_balanced or roster.production
    return replace(target, run_dir=_find_run_dir(run_dir), conditions=roster.conditions, is_balanced=is_balanced)


def visitors_target(host: str, run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """Find the cluster for a host that was entered in Locust's web UI. No token is sent to it. Raises NoCluster."""
    return replace(find_target(host, run_dir, {**environ, TOKEN_VARIABLE: ""}), is_from_visitor=True)


def _target_at(text: str, source: str, environ: Mapping[str, str]) -> Target:
    """Return the cluster at the addresses in ``text``. A single address is asked for the other members."""
    access = find_access(text, None, environ)
    addresses = _parsed_addresses(text, source)
    if len(addresses) > 1:
        return Target(tuple(addresses), access, source)
    (address,) = addresses
    reply = _ask_for_members(address, access)
    members = advertised(reply)
    own = members.pop(str(reply.get("node")), address)
    others = tuple(members.values())
    is_direct = own == address or _is_same_node(reply, own, access)
    if not is_name_of(address, own):
        proxy = Target((address,), access, source, is_balanced=True)
        return replace(proxy, members_behind_proxy=(own, *others), are_members_reachable=is_direct)
    # Redirects and the table of slots use the advertised address, so prefer it if it works from here.
    first = own if is_direct else address
    return Target(tuple(dict.fromkeys([first, *others])), access, source, follows_members=is_direct)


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
    return Target(addresses, access, "the master", follows_members=description["follows"], is_balanced=is_balanced)


def local_run_dir(description: Mapping[str, Any], run_dir: str | None) -> RunDir | None:
    """At a worker: return the run directory if the master's testbed cluster runs in it, on this machine."""
    if description["kind"] != "testbed":
        return None
    with suppress(NoCluster):
        directory = _find_run_dir(run_dir)
        unknown = set(description["addresses"]) - set(_testbed_addresses(run_dir))
        if not unknown or unknown <= set(nodes_by_link(directory)):
            return directory
    return None


def find_access(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Access:
    """Load the token and the certificate authority named by DKV_TOKEN_FILE and DKV_TLS_CA. Raises NoCluster.

    Without ``host``, they default to the testbed's own files. They are not flags, because a master sends its flags to
    the workers and shows them in the web UI.
    """
    token_file = environ.get(TOKEN_VARIABLE) or None
    ca = environ.get(CA_VARIABLE) or None
    if not host:
        directory = _find_run_dir(run_dir)
        token_file = token_file or _path_if_exists(directory.root_token)
        ca = ca or _path_if_exists(directory.authority)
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


def _path_if_exists(path: Path) -> str | None:
    return str(path) if path.exists() else None


def _parsed_addresses(text: str, source: str) -> list[str]:
    try:
        return parse_addresses(text)
    except ValueError as error:
        raise NoCluster(f"{source}: {error}") from error


def _find_run_dir(run_dir: str | None) -> RunDir:
    try:
        return find(run_dir or None)  # Locust passes "" for a flag that was not given.
    except HarnessError as error:
        raise NoCluster(str(error)) from error


def _testbed_addresses(run_dir: str | None) -> list[str]:
    return [node.rest for node in _running_roster(run_dir).nodes]


def _running_roster(run_dir: str | None) -> Roster:
    """Return the testbed's list of nodes. Raises NoneNamed if no cluster runs in the run directory."""
    directory = _find_run_dir(run_dir)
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


def _is_same_node(reply: Mapping[str, Any], address: str, access: Access) -> bool:
    """Whether ``address`` leads to the node that gave this reply to ``GET /nodes``."""
    try:
        other = access.get(address, "/nodes", ASK_S)
    except (Unanswered, UnicodeError):
        return False
    return all(other.get(field) == reply.get(field) for field in ("node", "cluster"))
