"""Finds the model of this machine's CPU, which a run records because shared runners differ in it."""

import subprocess

from dkv_harness.runtime import linux

SYSCTL = ("/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string")
"""The command that prints the model on macOS."""
SYSCTL_S = 5.0


def of_this_machine() -> str:
    """Return the CPU's model, or "" if the system does not tell it."""
    if description := linux.processors_description():
        return in_cpuinfo(description)
    try:
        return subprocess.run(SYSCTL, capture_output=True, text=True, timeout=SYSCTL_S, check=False).stdout.strip()
    except OSError, subprocess.TimeoutExpired:
        return ""


def in_cpuinfo(text: str) -> str:
    """Return the model of the first CPU in Linux's description of the CPUs, or "".

    The numbers are included, because a virtual machine may give every generation one name, such as "AMD EPYC". An ARM
    processor has only numbers.
    """
    first = text.partition("\n\n")[0]
    fields = {name.strip(): value for name, _, value in (line.partition(":") for line in first.splitlines())}
    names = ("cpu family", "model", "CPU implementer", "CPU part")
    numbers = ", ".join(f"{name.split()[-1]} {fields[name].strip()}" for name in names if name in fields)
    name = " ".join(fields.get("model name", "").split())
    return f"{name} ({numbers})" if name and numbers else name or numbers
