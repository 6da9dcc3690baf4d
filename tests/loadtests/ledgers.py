"""Ledgers and verdicts for tests that have only a part of what a verdict needs."""

from collections.abc import Iterable
from typing import Any

from dkv_harness.load.counters.ledger import Ledger
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options.flags import Plan
from dkv_harness.load.verdict.judging import Happened, judge
from dkv_harness.load.verdict.verdict import Verdict
from dkv_harness.results.request_log import Request


def verdict_of(plan: Plan, window: Window, code_on_error: int = 1, **happened: Any) -> Verdict:
    ledger = Ledger(0)
    ledger.window = window
    return judge(ledger, Happened(requests_by_locust=1, **happened), plan, code_on_error)


def ledger_of(requests: Iterable[Request]) -> Ledger:
    ledger = Ledger(0)
    for each in requests:
        ledger.note(each.began_s + each.took_s, each.took_s, "PUT" if each.is_write else "GET", "/", each.code)
        ledger.log.note(each.began_s, each.took_s, each.is_write, each.code)
    return ledger
