"""The contents of a directory, and each state in which a killed command could leave it."""

import sys

from tests.system.commands import dkv


def contents(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def after_kills(directory, *command):
    """Runs the command, and yields a copy of each state that the directory had between two of its lines."""
    states = []

    def trace(frame, event, argument):
        if not frame.f_code.co_filename.endswith(
            ("backup/recover.py", "backup/restore.py", "storage.py", "log_creation.py", "dkv/runtime/files.py")
        ):
            return None
        if (state := contents(directory)) not in states:
            states.append(state)
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        dkv(*command, "--data-dir", directory)
    finally:
        sys.settrace(before)
    assert len(states) > 10, len(states)
    for number, state in enumerate(states):
        copy = directory.with_name(f"killed-{number}")
        for name, data in state.items():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            (copy / name).write_bytes(data)
        yield copy
