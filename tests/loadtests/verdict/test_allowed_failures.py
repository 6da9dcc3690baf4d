"""A test that passes with failed requests says why they were allowed."""

from dataclasses import replace

import pytest
from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.verdict.judging import Happened, judge

from tests.loadtests.verdict.plans import RESTART, plan_of


def verdict_with_failure(at_s, required, happened, code_on_error=1):
    plan = plan_of(required, "listed" if happened.windows else "none")
    ledger = Ledger(0)
    ledger.require(plan.terms)
    ledger.keeps_requests = True
    for tenth in range(1, 120):
        ledger.note(tenth / 10, 0.001, "PUT", "buy", "BUSY" if tenth / 10 == at_s else "")
        ledger.note(tenth / 10, 0.001, "GET", "look", "")
    ledger.advance(12)
    return judge(ledger, happened, plan, code_on_error)


@pytest.mark.parametrize(
    ("required", "happened", "code_on_error", "why"),
    [
        ("failures<1%", Happened(), 1, "failures<1% held"),
        ("look.failures<5,buy.failures<5", RESTART, 1, "buy.failures<5 held"),
        ("", Happened(), 0, "--exit-code-on-error is 0"),
        ("", Happened(own_exit_code=0), 1, "the locustfile set the exit code 0"),
        ("", RESTART, 1, "failures that follow an event pass if they end"),
        ("look.failures<5", RESTART, 0, "failures that follow an event pass if they end"),
        ("events.failures<5", RESTART, 1, "events.failures<5 held"),
    ],
)
def test_the_reason_why_failures_were_allowed_is_printed_and_saved(required, happened, code_on_error, why):
    verdict = verdict_with_failure(5.5, required, happened, code_on_error)
    assert verdict.held
    assert verdict.result.allowed_failures.startswith(f"1 request failed, which is allowed: {why}")
    assert verdict.result.allowed_failures in verdict.conclusion()


def test_allowed_failures_are_not_mentioned_if_the_test_fails_or_had_none():
    failed = verdict_with_failure(5.5, "failures<1%", replace(RESTART, own_exit_code=3))
    flawless = verdict_with_failure(None, "failures<1%", RESTART)
    assert (failed.held, flawless.held) == (False, True)
    assert "allowed" not in str([failed.conclusion(), flawless.conclusion()])
