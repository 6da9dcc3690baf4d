"""``SplitNetwork`` cuts links in the kernel, but delays and drops single messages in the nodes themselves.

It is used for dkv and for Maelstrom programs.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from dkv_harness.cluster.access.fault_ports import Unreached
from dkv_harness.cluster.access.links import Broken
from dkv_harness.cluster.operator import LinkInjector
from dkv_harness.interfaces import CLIENTS, Link


class SplitNetwork:
    """A ``LinkInjector`` that combines two mechanisms for link faults.

    The injector ``cutter`` applies every cut. It also applies delays and losses on the links between clients and nodes.
    The function ``shape`` applies delays and losses on the links between nodes.
    """

    def __init__(self, cutter: LinkInjector, shape: Callable[[Broken], object]) -> None:
        self._cutter = cutter
        self._shape = shape
        self._current = Broken()
        self.name = cutter.name

    def current(self) -> Broken:
        return self._current

    def set_links(self, wanted: Broken) -> list[str]:
        """Replace all link faults with ``wanted``.

        If only the cuts change, no request is sent to the nodes, because a paused node would delay it.
        """
        former = self._current
        shapes = wanted.shapes.items()
        self._current = wanted
        self._cutter.set_links(Broken(wanted.cuts, {link: shape for link, shape in shapes if CLIENTS in link}))
        if wanted.shapes != former.shapes or wanted.cuts == former.cuts:
            with suppress(Unreached):
                self._shape(Broken(shapes={link: shape for link, shape in shapes if CLIENTS not in link}))
        return []

    def passes(self, links: Sequence[Link]) -> Mapping[Link, bool | None]:
        return self._cutter.passes(links)
