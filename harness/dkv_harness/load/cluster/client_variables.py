"""Sets environment variables so that ``Client.from_env()`` in a locustfile connects to the cluster under test."""

from collections.abc import MutableMapping, Sequence
from contextlib import suppress

from dkv.client.kernel.nodes import parse_addresses
from dkv_harness.cluster.access import security
from dkv_harness.cluster.configuration.rundir import RunDir
from dkv_harness.load.clients.member_addresses import is_name_of
from dkv_harness.load.clients.targets import VARIABLE, Target, nodes_by_link


class ClientVariables:
    """Sets and removes the environment variables, such as ``DKV_NODES``, that ``Client.from_env()`` reads.

    Invariant: a variable that the user has set is never changed, and ``withdraw`` removes all variables that this
    object has set.
    """

    def __init__(self, environ: MutableMapping[str, str]) -> None:
        self._environ = environ
        self._own: dict[str, str] = {}

    def provide(self, addresses: Sequence[str], credentials: RunDir | None) -> None:
        """Set ``DKV_NODES`` to ``addresses``, and point the credential variables at the run directory ``credentials``.

        Nothing is set if the user has already set ``DKV_NODES``.
        """
        self.withdraw()
        if self._is_set(VARIABLE):
            return
        wanted = {VARIABLE: ",".join(addresses)}
        if credentials is not None:
            wanted |= security.variables(credentials)
        self._own = {name: value for name, value in wanted.items() if not self._is_set(name)}
        self._environ.update(self._own)

    def withdraw(self) -> None:
        """Remove the environment variables that ``provide`` has set.

        Call this before looking for another cluster, which would otherwise get the credentials of the previous one.
        """
        for name, value in self._own.items():
            if self._environ.get(name) == value:
                del self._environ[name]
        self._own = {}

    def links(self, target: Target) -> tuple[str, ...]:
        """Return the addresses in the user's ``DKV_NODES``, if they lead to this cluster through the application proxy.

        That proxy is the testbed's means of injecting faults between an application and the nodes. For any other
        addresses, return an empty tuple.
        """
        named = self._named()
        if target.run_dir is None or not named or _overlap(named, target.addresses):
            return ()
        return named if _overlap(named, [*nodes_by_link(target.run_dir)]) else ()

    def warning(self, target: Target, own_addresses: Sequence[str] = ()) -> str:
        """Return a warning if the user's ``DKV_NODES`` has no address of the cluster under test, or else "".

        If ``target`` has the addresses of the testbed's application proxy, pass the nodes' real addresses as
        ``own_addresses``, so that these are recognised too.
        """
        named = self._named()
        of_cluster = [*target.addresses, *target.members_behind_proxy, *own_addresses]
        if not named or not target.addresses or _overlap(named, of_cluster) or self.links(target):
            return ""
        return (
            f"{VARIABLE} names {', '.join(named)}, and no node of {target.source}. So Client.from_env() does not reach "
            f"the cluster that is measured and gets the events; unset {VARIABLE} if it should"
        )

    def is_set_by_user(self, name: str) -> bool:
        return self._is_set(name) and name not in self._own

    def _named(self) -> tuple[str, ...]:
        with suppress(ValueError):  # ``from_env`` reports that.
            if self._is_set(VARIABLE):
                return tuple(parse_addresses(self._environ[VARIABLE]))
        return ()

    def _is_set(self, name: str) -> bool:
        return bool(self._environ.get(name, "").strip())


def _overlap(named: Sequence[str], members: Sequence[str]) -> bool:
    """Whether the two lists have at least one address in common, and so refer to the same cluster.

    One address is enough, because a list may be outdated by a node that has joined or left.
    """
    return any(is_name_of(each, member) for each in named for member in members)
