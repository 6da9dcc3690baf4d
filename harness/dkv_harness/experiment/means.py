"""``Means`` describes which faults can be injected into a system on this machine, and why the others cannot.

Chaos runs and the pytest fixtures use it.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from dkv_harness.cluster.configuration.layout import Layout
from dkv_harness.errors import UsageError
from dkv_harness.faults.catalog import EVERYTHING, KINDS, UNLISTED, asked, possible
from dkv_harness.faults.fault import Family
from dkv_harness.faults.injectors import faketime, relay
from dkv_harness.faults.kinds.process import Kill, KillFollower, KillLeader
from dkv_harness.faults.kinds.shaping import Duplicate
from dkv_harness.interfaces import Ability
from dkv_harness.systems import registry
from dkv_harness.systems.adapter import Adapter
from dkv_harness.systems.maelstrom import Maelstrom
from dkv_harness.systems.supervised.adapted import CLOCKS, abilities_of, on_request_of

RELAYED = (Ability.SHAPE, Ability.CLIENTS)


@dataclass(frozen=True)
class Means:
    """Describes which ways of injecting faults (``Ability``) are available for one system on this machine.

    ``adapter`` is the system's adapter, or None for dkv. ``usual`` are the abilities that ``--faults all`` uses. Those
    in ``on_request`` are used only if the user asks for them.

    ``reasons`` and ``limits`` each map unavailable abilities to an explanation. They differ in their effect on
    ``--faults everything``: it fails if ``reasons`` has an entry, but silently skips the abilities in ``limits``.
    """

    adapter: type[Adapter] | None
    usual: frozenset[Ability]
    on_request: frozenset[Ability]
    reasons: Mapping[Ability, str]
    limits: Mapping[Ability, str]

    def kinds(self, faults: str | None, nodes: int, layout: Layout, seed: int) -> tuple[str, ...]:
        """Return the kinds of faults that a run with this seed may use. Raises UsageError.

        ``faults`` is the value of ``--faults``. If it is None, the result has every kind that this machine can inject
        and that the system is meant to survive.
        """
        if faults is None:
            return self._offered(nodes, layout, seed)
        kinds = asked(
            faults, self.usual, nodes, layout, on_request=self.on_request, reasons=self.reasons, limits=self.limits
        )
        if self.adapter is None:
            return kinds
        words = {word.strip() for word in faults.split(",")}
        # Maelstrom's own network never duplicates messages, so this fault is injected only if it is named.
        if issubclass(self.adapter, Maelstrom) and Duplicate.name not in words:
            kinds = tuple(kind for kind in kinds if kind != Duplicate.name)
        if self.adapter.clocks is None and Family.CLOCK not in words:
            kinds = tuple(kind for kind in kinds if kind in words or not clocks_of([kind]))
        # libfaketime cannot set the monotonic and the wall clock independently, so the seed chooses one of them.
        if len(clocks := clocks_of(kinds)) > 1:
            kinds = tuple(kind for kind in kinds if clocks_of([kind]) != [clocks[seed % 2]])
        return kinds if self.adapter.survives_restarts else _without_unasked_restarts(kinds, words)

    def _offered(self, nodes: int, layout: Layout, seed: int) -> tuple[str, ...]:
        if not possible(KINDS, self.usual | self.on_request, nodes, layout):
            return ()
        kinds = replace(self, reasons={}).kinds(EVERYTHING, nodes, layout, seed)
        if Kill.name in kinds:
            kinds += possible((KillLeader.name, KillFollower.name), self.usual, nodes)
        kinds += possible(UNLISTED, self.usual, nodes)
        if Ability.DAMAGE in self.usual:
            return kinds
        return tuple(kind for kind in kinds if KINDS[kind].family is not Family.CORRUPTION)

    def without(self, ability: Ability, reason: str) -> Means:
        """Return a copy in which the optional ``ability`` is marked as unavailable on this machine, for ``reason``."""
        return replace(self, on_request=self.on_request - {ability}, reasons={**self.reasons, ability: reason})

    def unavailable(self, faults: str | None, nodes: int, layout: Layout) -> dict[str, str]:
        """Return the kinds of faults that the text ``faults`` asks for, but that this machine cannot inject.

        Each kind is mapped to the reason, which also says how to make it available.
        """
        usual = self.adapter.abilities if self.adapter else frozenset(Ability)
        whole = replace(self, usual=usual, on_request=self.on_request.union(self.reasons), reasons={})
        return {
            kind: self.reasons[min(missing)]
            for seed in range(len(CLOCKS))
            for kind in whole.kinds(faults, nodes, layout, seed)
            if (missing := KINDS[kind].needs.intersection(self.reasons))
        }

    def require(self, kind: str, what: str) -> None:
        """Raise UsageError if this kind of fault cannot be injected into the system. The message begins with
        ``what``.
        """
        if kind not in KINDS:
            raise UsageError(what)
        if missing := sorted(KINDS[kind].needs - self.usual - self.on_request):
            why = {**self.reasons, **self.limits}.get(missing[0])
            raise UsageError(f"{what}: {why}" if why else what)


def means_of(system: str | type[Adapter], no_kernel: str | None) -> Means:
    """Work out which faults can be injected into ``system`` on this machine. Raises UsageError.

    ``no_kernel`` is None if the nodes run in network namespaces, where the kernel can cut their links. Otherwise it is
    the reason why they do not.
    """
    no_relay = f"link faults need network namespaces, but {no_kernel}" if no_kernel else relay.obstacle()
    if system == "dkv":
        lacks = {Ability.CLIENTS: no_relay} if no_relay else {}
        lacks |= {Ability.RESET: no_relay} if no_kernel and no_relay else {}
        return Means(None, frozenset(Ability).difference(lacks), frozenset(), lacks, {})
    adapter = registry.find(system)
    able = adapter.abilities | on_request_of(adapter)
    why = dict.fromkeys(RELAYED, no_relay) | dict.fromkeys((Ability.CUT, Ability.RESET), no_kernel and no_relay)
    reasons = {ability: reason for ability, reason in why.items() if reason and ability in able}
    limits = {
        ability: f"libfaketime cannot set the {which} clock of {registry.name_of(system)}"
        for which, ability in CLOCKS.items()
        if ability not in able
    }
    if (clocks := able.intersection(CLOCKS.values())) and (reason := faketime.obstacle()):
        (reasons if adapter.clocks else limits).update(dict.fromkeys(clocks, reason))
    usual = abilities_of(adapter, has_kernel=no_kernel is None)
    return Means(adapter, usual, on_request_of(adapter).difference(reasons, limits), reasons, limits)


def clocks_of(kinds: Iterable[str]) -> list[str]:
    """Return the names of the clocks ("monotonic", "wall") that these kinds of faults change.

    Kinds that are not in the fault catalog are assumed to change no clock.
    """
    needs = {ability for kind in kinds if kind in KINDS for ability in KINDS[kind].needs}
    return [which for which, ability in CLOCKS.items() if ability in needs]


def _without_unasked_restarts(kinds: Sequence[str], named: set[str]) -> tuple[str, ...]:
    """Remove the faults that restart a node from ``kinds``, for a system that keeps no data on disk.

    Such a fault is kept if the user asked for it, that is, if ``named`` contains its name or its family. The family
    names ``partition`` and ``messages`` do not count as asking for it, because only some of their faults kill a node.
    """
    words = named - {Family.PARTITION, Family.MESSAGES}
    lasting = (Family.PAUSE, Family.SLOW)
    ending = {name for name in kinds if Ability.PROCESS in KINDS[name].needs and KINDS[name].family not in lasting}
    # Disk faults count too, because healing them may restart the node.
    ending |= {name for name in kinds if KINDS[name].family is Family.DISK}
    return tuple(name for name in kinds if name not in ending or not words.isdisjoint((name, KINDS[name].family)))
