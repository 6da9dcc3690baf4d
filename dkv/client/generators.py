"""Runs a generator of steps to its end. The generator makes the decisions, and its caller performs each step."""

from collections.abc import Awaitable, Callable, Generator
from typing import Any, cast


def run_steps[S, T](steps: Generator[S, Any, T], perform: Callable[[S], object]) -> T:
    """Perform each step, send its result or its exception back in, and return the generator's result."""
    try:
        step = next(steps)
        while True:
            try:
                result = perform(step)
            except BaseException as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        return cast(T, end.value)


async def await_steps[S, T](steps: Generator[S, Any, T], perform: Callable[[S], Awaitable[object]]) -> T:
    """The asynchronous form of ``run_steps``."""
    try:
        step = next(steps)
        while True:
            try:
                result = await perform(step)
            except BaseException as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        return cast(T, end.value)
