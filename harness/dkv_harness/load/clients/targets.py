"""Finds the nodes that a load test sends its requests to, and the credentials for them.

The first of these sources that applies is used: the option ``--host``, the cluster that the testbed runs in its run
directory, and the variable ``DKV_NODES``.
"""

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

    @property
    def json_headers(self) -> dict[str, str]:
        return {"Content-Type": "application/json", **self.headers}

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
    """Whether ``addresses`` is updated when nodes join or leave during the test.

    It is false if the user gave an explicit list of addresses, which is then never changed.
    """
    is_from_visitor: bool = False
    """Whether the host was entered in Locust's web UI, and that UI requires no login.

    Anybody could have entered such a host, so the API token is not sent to it.
    """
    conditions: str = ""
    """The conditions of a testbed cluster as text, such as "production, flush 2 ms"."""
    is_balanced: bool = False
    """Whether requests go to the addresses in round-robin order, as through a load balancer, instead of to the leader.

    It applies only to Locust users with the ``raw`` client.
    """
    members_behind_proxy: tuple[str, ...] = ()
    """The addresses of the cluster's members, if ``addresses`` consists of a single load balancer or other proxy."""
    are_members_reachable: bool = True
    """Whether ``members_behind_proxy`` answer from this machine, so that they can be polled."""
    uses_links: bool = False
    """Whether ``addresses`` are ports of the testbed's application proxy instead of the nodes' own ports.

    Events whose names begin with ``app-`` inject their faults in that proxy.
    """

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
            "run_dir": str(self.run_dir.path) if is_temporary and self.run_dir else None,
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
    """If the addresses from ``--host`` belong to the testbed's cluster in ``run_dir``, record that in the target.

    They may be the nodes' own addresses, those of a proxy in front of the nodes, or ports of the testbed's application
    proxy. Return the updated target.
    """
    with suppress(NoneNamed):
        if set(target.members_behind_proxy or target.addresses) <= set(_testbed_addresses(run_dir)):
            return _with_testbed(target, run_dir)
        if set(target.addresses) <= set(nodes_by_link(_find_run_dir(run_dir))):
            # Like any client of that application, the users get its links to the nodes that join.
            return _with_testbed(replace(target, uses_links=True, follows_members=True), run_dir)
    return replace(target, source=OTHER_CLUSTER)


def nodes_by_link(run_dir: RunDir) -> dict[str, str]:
    """Map each port of the testbed's application proxy, as an address, to the name of the node that it forwards to.

    The result is empty if the testbed cannot be queried.
    """
    try:
        return applications.nodes_by_link(run_dir)
    except HarnessError:
        return {}


def _with_testbed(target: Target, run_dir: str | None) -> Target:
    """Return ``target`` with the run directory and the simulated conditions of the testbed's cluster filled in.

    If the cluster was started with ``up --production``, requests are spread over all nodes, because a real deployment
    would have a load balancer.
    """
    roster = _running_roster(run_dir)
    is_balanced = target.is_balanced or roster.production
    return replace(target, run_dir=_find_run_dir(run_dir), conditions=roster.conditions, is_balanced=is_balanced)


def visitors_target(host: str, run_dir: str | None, environ: Mapping[str, str]) -> Target:
    """Find the cluster for a host that was entered in Locust's web UI. No token is sent to it. Raises NoCluster."""
    return replace(find_target(host, run_dir, {**environ, TOKEN_VARIABLE: ""}), is_from_visitor=True)


def _target_at(text: str, source: str, environ: Mapping[str, str]) -> Target:
    """Return the ``Target`` for the addresses in ``text``.

    If there is only one address, the node at that address is queried for the addresses of the other members.
    """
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
    """On a Locust worker, build the ``Target`` from the ``description`` that the master sent. Raises NoCluster.

    The API token in the local run directory is used only if all the described addresses belong to that directory's
    nodes.
    """
    addresses = tuple(description["addresses"])
    if description["kind"] == "typed":
        environ = {**environ, TOKEN_VARIABLE: ""}
    if description["kind"] == "temporary":
        directory = local_run_dir(description, run_dir)
        access = find_access(None, str(directory.path), {}) if directory else OPEN
    elif not addresses:
        access = OPEN
    else:
        is_here = local_run_dir(description, run_dir) is not None
        access = find_access(None if is_here else f"{description['scheme']}://{addresses[0]}", run_dir, environ)
    is_balanced = description.get("is_balanced", False)
    return Target(addresses, access, "the master", follows_members=description["follows"], is_balanced=is_balanced)


def local_run_dir(description: Mapping[str, Any], run_dir: str | None) -> RunDir | None:
    """On a Locust worker, return the local run directory if it holds the cluster that the master has described.

    Return None if the testbed does not run that cluster on this machine.
    """
    if description["kind"] == "temporary" and description.get("run_dir"):
        run_dir = description["run_dir"]
    elif description["kind"] != "testbed":
        return None
    with suppress(NoCluster):
        directory = _find_run_dir(run_dir)
        unknown = set(description["addresses"]) - set(_testbed_addresses(run_dir))
        if not unknown or unknown <= set(nodes_by_link(directory)):
            return directory
    return None


def find_access(host: str | None, run_dir: str | None, environ: Mapping[str, str]) -> Access:
    """Load the API token and the CA certificate from the files that DKV_TOKEN_FILE and DKV_TLS_CA name. Raises
    NoCluster.

    If no ``host`` is given, the testbed's own files are the default. These settings are environment variables, not
    flags, because Locust's master sends its flags to the workers and shows them in the web UI.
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
    except Unanswered, UnicodeError:
        return False
    return all(other.get(field) == reply.get(field) for field in ("node", "cluster"))
