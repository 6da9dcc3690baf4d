"""Determines which membership changes and leadership transfers cannot work at the moment. It does no I/O.

The web page of ``ui`` does not offer these commands. This is only a hint based on the last poll. A command that is run
still makes its own checks.
"""

from dkv_harness.survey.survey import Member, Survey, quorum


def obstacles(survey: Survey) -> dict[str, str]:
    """Return a map from each command that cannot work at the moment, such as ``add`` or ``leave n2``, to the reason."""
    reasons = {"add": _to_any_change(survey)}
    for member in survey.members:
        to_lose = reasons["add"] or _to_losing(survey, member)
        unreached = "" if _reaches_leader(survey, member.name) else f"{member.name} is not in touch with the leader"
        reasons[f"transfer {member.name}"] = reasons["add"] or unreached
        reasons[f"leave {member.name}"] = to_lose or unreached
        reasons[f"remove {member.name}"] = to_lose or _to_removing(survey, member)
    return {words: reason for words, reason in reasons.items() if reason}


def _to_any_change(survey: Survey) -> str:
    if survey.is_adapted:
        return "that works only for dkv"
    answering = [name for name in survey.voters if _reaches_leader(survey, name)]
    if len(answering) < quorum(len(survey.voters)):
        return "that needs a leader with a quorum"
    return ""


def _to_losing(survey: Survey, member: Member) -> str:
    staying = [name for name in survey.voters if name != member.name]
    if not staying:
        return f"{member.name} is the last voter"
    if sum(_reaches_leader(survey, name) for name in staying) < quorum(len(staying)):
        return f"without {member.name} there would be no quorum"
    return ""


def _to_removing(survey: Survey, member: Member) -> str:
    return "the leader cannot remove itself: use leave" if member.name == survey.claimant else ""


def _reaches_leader(survey: Survey, name: str) -> bool:
    if survey.leader is None or name not in survey.statuses:
        return False
    return survey.cuts.isdisjoint({(name, survey.leader.name), (survey.leader.name, name)})
