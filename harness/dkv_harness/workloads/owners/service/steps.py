"""The keys that a service watches and mirrors, and what it may see of them. No I/O.

One transaction leads from each numbered *step* to the next. It changes a value, creates a key and deletes a key. So a
state names its step, and no mixture of two states is itself a state.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from dkv_harness.systems.clients.dkv_defects import check_result
from dkv_harness.workloads.owners.model.promises import ServicePromise, Tally

Snapshot = Mapping[str, str | bytes]


@dataclass
class Steps:
    """The steps of the keys under ``prefix``. The writer keeps ``sent`` and ``acknowledged`` up to date."""

    prefix: str
    sent: int = 0
    acknowledged: int = 0

    @property
    def key(self) -> str:
        """The key whose value is the step's number."""
        return f"{self.prefix}step"

    def state(self, step: int) -> dict[str, str]:
        return {self.key: str(step), f"{self.prefix}{step}": "", f"{self.prefix}{step + 1}": ""}

    def changes(self, step: int) -> dict[str, str | None]:
        """Return the writes that lead to ``step``. None deletes a key."""
        return {f"{self.prefix}{step - 1}": None, f"{self.prefix}{step + 1}": "", self.key: str(step)}


@dataclass
class Heard:
    """Checks the events of one watch. ``step`` is the last step of which it has had all changes."""

    steps: Steps
    tally: Tally
    step: int
    _due: dict[str, str | None] = field(default_factory=dict)

    def hear(self, key: str, value: str | bytes | None) -> None:
        """Raises ``Broken`` unless this change is one that the next step still lacks."""
        self._due = self._due or self.steps.changes(self.step + 1)
        is_due = key in self._due and self._due[key] == value
        template = "a watch had the change of {!r} to {!r}, but after step {} the next changes are {}"
        self.tally.expect(ServicePromise.WATCH_ONCE, is_due, template, key, value, self.step, self._due)
        del self._due[key]
        if not self._due:
            self.step += 1


@dataclass
class Shown:
    """Checks the snapshots of one mirror. ``step`` is that of the last one."""

    steps: Steps
    tally: Tally
    step: int = 0

    def see(self, snapshot: Snapshot) -> None:
        """Raises ``Broken`` if the snapshot is no state of the keys, or is older than the last one."""
        check_result("snapshot", snapshot)
        number = snapshot.get(self.steps.key)
        step = int(number) if isinstance(number, str) and number.isdecimal() else -1
        has_existed = 0 <= step <= self.steps.sent and snapshot == self.steps.state(step)
        self.tally.expect(ServicePromise.MIRROR_STATES, has_existed, "a mirror showed {}", snapshot)
        if step != self.step:
            template = "a mirror showed step {} after step {}"
            self.tally.expect(ServicePromise.MIRROR_ORDER, step > self.step, template, step, self.step)
        self.step = step
