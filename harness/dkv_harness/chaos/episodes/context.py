"""``Context`` holds the objects that the parts of an episode's step share."""

from dataclasses import dataclass

from dkv_harness.chaos.episodes.fault_log import FaultLog
from dkv_harness.chaos.episodes.injector import Injector
from dkv_harness.chaos.episodes.requests import Requests
from dkv_harness.chaos.episodes.story import Story
from dkv_harness.chaos.episodes.view import View
from dkv_harness.experiment import onsets
from dkv_harness.experiment.experiment import Experiment
from dkv_harness.experiment.final_phase import BOUND_S
from dkv_harness.history.records import Check, Validity
from dkv_harness.systems.supervised.dkv import DkvSystem

CHANGE_S = 8.0
"""The time allowed for a membership change that is not interrupted. In a sharded cluster it also moves replicas."""


class Violation(Exception):
    """Ends the episodes with a failed check."""

    def __init__(self, check: Check) -> None:
        super().__init__(check.sentence)
        self.check = check


@dataclass(frozen=True)
class Context:
    experiment: Experiment
    view: View
    injector: Injector
    log: FaultLog
    requests: Requests
    story: Story

    @property
    def bound_s(self) -> float:
        """The time within which a majority must serve."""
        return self.experiment.target.recovery_s or BOUND_S

    @property
    def dkv(self) -> DkvSystem:
        system = self.experiment.target.shards
        assert system is not None, "a change of members was planned for another system than dkv"
        return system

    @property
    def healthy(self) -> list[str]:
        return [node for node in self.view.nodes if node not in self.injector.faults.nodes]

    def show(self) -> None:
        self.story.show(self.view.states)

    def violation(self, name: str, sentence: str, onset_s: float, stalled: list[str] | None = None) -> Violation:
        """Add a violation to the episodes' report, and return the exception to raise."""
        self.story.note_violation(self.experiment.clock(), sentence, self.view.states)
        check = Check(name=name, validity=Validity.INVALID, sentence=sentence)
        return Violation(onsets.dated(check, onset_s, stalled or ()))
