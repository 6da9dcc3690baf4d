"""Random histories of a sequential specification, and linearizability by trying every order.

A specification here is a function (state, f, value) → (state, result) that shares no code with the checker.
"""

import random
from itertools import count

from dkv_harness.history.events import Event, EventType

INVOKE, OK, FAIL, INFO = EventType
REFUSED = object()
"""The result of an operation that the specification does not allow in this state."""


def simulated(rng: random.Random, run, state, draw, size: int, *, clients=3, unknown=0.2, faulty=0.0) -> list[Event]:
    """With the probability ``faulty`` an operation runs on an earlier state, or its effect is lost."""
    events, states, numbers, busy = [], [state], count(clients), {}
    processes, late = list(range(clients)), []
    while size or busy:
        client = rng.randrange(clients)
        if late and rng.random() < 0.1:
            states.append(run(states[-1], *late.pop())[0])
        if client not in busy:
            if size:
                size -= 1
                f, value = busy[client] = draw(rng)
                events.append(Event(process=processes[client], type=INVOKE, f=f, value=value))
        elif len(busy[client]) == 4:
            f, _, end, result = busy.pop(client)
            events.append(Event(process=processes[client], type=end, f=f, value=result if end is OK else None))
            processes[client] = next(numbers) if end is INFO else processes[client]
        elif rng.random() < unknown:
            end = rng.choice((INFO, INFO, INFO, FAIL))
            late += [busy[client]] * (rng.random() < (0.5 if end is INFO else faulty))
            busy[client] += (end, None)
        else:
            after, result = run(rng.choice(states[-4:]) if rng.random() < faulty else states[-1], *busy[client])
            states += [after] * (rng.random() >= faulty)
            busy[client] += (FAIL if result is REFUSED else OK, result)
    return events


def has_order(run, state, operations, excused=()) -> bool:
    """Of the ``excused`` operations the results are ignored."""
    left = [each for each in operations if each.type is not FAIL]
    if not any(each.known for each in left):
        return True
    for operation in left:
        if all(other.returned > operation.invoked for other in left):
            after, result = run(state, operation.f, operation.value)
            fits = not operation.known or result == operation.result
            if operation.known and operation in excused:
                fits = not isinstance(result, dict) or result["succeeded"] == operation.result["succeeded"]
            if fits and has_order(run, after, [each for each in left if each is not operation], excused):
                return True
    return False


def in_turn(*rows) -> list[Event]:
    """Rows of (process, f, value, result) and perhaps a key, one after the other. A result may be FAIL or INFO."""
    events = []
    for process, f, value, result, *key in rows:
        end = result if isinstance(result, EventType) else OK
        same = {"process": process, "f": f, "key": key[0] if key else None}
        events += [
            Event(type=INVOKE, value=value, **same),
            Event(type=end, value=result if end is OK else None, **same),
        ]
    return events
