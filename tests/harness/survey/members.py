"""Members and surveys of a cluster of three nodes."""

from dataclasses import replace

from dkv_harness.survey.status import NodeStatus
from dkv_harness.survey.survey import Member, State, Survey


def member(number: int, role: str | None = "follower", term: int = 7, **fields: object) -> Member:
    """A node that runs; ``role`` None: it does not answer."""
    voters = ("n1", "n2", "n3")
    status = None if role is None else NodeStatus(role, term, commit_index=10, applied_index=10 - number, voters=voters)
    found = Member(f"n{number}", f"127.0.0.1:3000{number}", State.RUNNING, pid=100 + number, status=status)
    return replace(found, **fields)  # type: ignore[arg-type]


WHOLE = Survey((member(1, "leader"), member(2), member(3)))
ELECTING = Survey((member(1, None, state=State.DEAD, pid=None, exit_code=-9), member(2), member(3)))
