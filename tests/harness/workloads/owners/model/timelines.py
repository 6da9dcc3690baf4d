"""Builds an owner's timeline from short steps. Step n is sent at n s, answered at n + 0.5 s, and has revision 10 n."""

from collections.abc import Callable
from typing import Any

from dkv_harness.workloads.owners.model.operations import Answer, Batch, Command, Value
from dkv_harness.workloads.owners.model.promises import Broken, Promise, Tally
from dkv_harness.workloads.owners.model.timeline import Timeline
from dkv_harness.workloads.owners.model.writes import judge_write, predict


def put(key: str, value: Value = "1", **options: Any) -> Command:
    return Command("set", key, value, **options)


def after(*steps: Command | Batch, **circumstances: Any) -> Timeline:
    return extend(Timeline(Tally(), **circumstances), *steps)


def extend(timeline: Timeline, *steps: Command | Batch) -> Timeline:
    for step in steps:
        number = len(timeline.steps)
        commands = step.commands if isinstance(step, Batch) else [step]
        results = [predict(command, timeline.row(command.key), 10 * number) for command in commands]
        judge_write(timeline, step, Answer(results), number, number + 0.5)
    return timeline


def broken_by(judge: Callable[..., None], *arguments: Any) -> Promise | None:
    try:
        judge(*arguments)
    except Broken as broken:
        return broken.promise
    return None
