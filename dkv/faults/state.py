"""The faults that tests inject into a node through its fault port.

There are four groups (*parts*) of faults: links, clock, disk and crash points. Setting a part replaces all of its
earlier faults. ``heal`` removes the faults of all four parts together.
"""

import random
from collections.abc import Callable
from typing import Any

from dkv.errors import BadRequest
from dkv.faults.clock import ClockFaults
from dkv.faults.disk import DiskFaults
from dkv.faults.links import LinkFaults
from dkv.faults.points import Points
from dkv.runtime.files import OS_FILES, Files


class Faults:
    """A node's injected link, clock and disk faults, and its crash points.

    This object is created before the node's other components.
    """

    def __init__(self, rng: random.Random, links: LinkFaults | None = None, flush_delay_s: float = 0.0) -> None:
        """Create the fault state, with no faults set.

        To allow link faults that affect only certain message types, pass a ``links`` object that knows those types. The
        default ``LinkFaults`` knows no message types.
        """
        self.links = links if links is not None else LinkFaults(rng)
        self.clock = ClockFaults()
        self.points = Points()
        self.disk = DiskFaults(self.points, rng=rng, base_delay_s=flush_delay_s)
        self._parts: dict[str, Callable[[dict[str, Any]], None]] = {
            "links": self.links.set,
            "clock": self.clock.set,
            "disk": self.disk.set,
            "points": self.points.arm,
        }

    @property
    def parts(self) -> list[str]:
        """The names of the fault groups that ``set`` accepts: links, clock, disk and points."""
        return list(self._parts)

    def set(self, part: str, document: Any) -> None:
        """Replace the faults of the group ``part``. An invalid document raises ``BadRequest`` and changes nothing."""
        if not isinstance(document, dict):
            raise BadRequest(f"/faults/{part} takes a JSON object. No fault was changed.")
        try:
            self._parts[part](document)
        except ValueError as error:
            raise BadRequest(f"{error}. No fault was changed.") from None

    def heal(self) -> None:
        """Remove all faults.

        Messages that a link fault was holding back are delivered. The monotonic clock runs at its normal speed again,
        but keeps any offset that it has built up.
        """
        self.links.heal()
        self.clock.heal()
        self.disk.heal()
        self.points.arm({})

    def status(self) -> dict[str, Any]:
        """Return the current faults, how often each crash point was reached, and the effects of link and disk
        faults.
        """
        return {
            "links": self.links.status(),
            "clock": self.clock.status(),
            "disk": self.disk.status(),
            "points": self.points.status(),
            "hits": self.points.hits(),
            "effects": self.links.effects(),
            "disk_effects": self.disk.effects,
        }


def files_of(faults: Faults | None) -> Files:
    """Return the file operations to use: those that inject disk faults, or the real ones if ``faults`` is None."""
    return OS_FILES if faults is None else faults.disk.files
