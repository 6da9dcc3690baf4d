"""A short way to write a fault of a plan."""

from typing import Any

from dkv_harness.faults.fault import Fault


def fault(number: int, kind: str, start_s: float, duration_s: float, *targets: str, **parameters: Any) -> Fault:
    return Fault(
        number=number, kind=kind, start_s=start_s, duration_s=duration_s, targets=targets, parameters=parameters
    )
