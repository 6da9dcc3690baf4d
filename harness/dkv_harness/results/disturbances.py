"""Finds whether other programs or the load generator disturbed a load test, so that its times prove nothing. Pure."""

from collections.abc import Sequence

from dkv_harness.results import causes
from dkv_harness.results.causes import Limiter
from dkv_harness.results.record import Result


def of_test(result: Result) -> str:
    """Return a sentence on what disturbed the test, or ""."""
    profile = result.profile
    if sentence := causes.distortion(profile) or causes.contention(profile) or causes.steal(profile):
        return sentence
    for warning in result.warnings:
        if warning.is_generator_delay:
            return warning.text.rstrip(".")
    # The diagnosis of a search is about a step beyond the limit, and not about the step that gave its results.
    if result.diagnosis.cause is Limiter.LOAD_GENERATOR and not result.limit:
        return result.diagnosis.sentence
    return ""


def of_rounds(results: Sequence[Result]) -> str:
    """Return what disturbed at least half of these tests, or "". Fewer do not decide their median."""
    sentences = [sentence for sentence in map(of_test, results) if sentence]
    return sentences[0] if sentences and 2 * len(sentences) >= len(results) else ""
