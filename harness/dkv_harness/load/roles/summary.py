"""Puts together the lines that dkv prints about a finished test, above its table of events."""

from collections.abc import Iterator, Sequence

from dkv.notation import counted
from dkv_harness.cluster.crashes import Crash
from dkv_harness.load.clients.replies import NO_FILES
from dkv_harness.load.counters import bottleneck
from dkv_harness.load.pacing import choices
from dkv_harness.load.roles.run_state import Run
from dkv_harness.load.verdict import profile_text, screen
from dkv_harness.load.verdict.differences import Subject
from dkv_harness.load.verdict.screen import Line, Rank
from dkv_harness.load.verdict.verdict import Verdict
from dkv_harness.results.load_record import Observed
from dkv_harness.runtime.terminal import clean

LOG_LINES = 5


def of_test(run: Run, verdict: Verdict) -> list[Line]:
    """Return the summary lines of a finished test: the headline, and the tables of requests and nodes.

    For a test without a fixed rate (a closed loop), they also name the bottleneck.
    """
    assert verdict.load is not None, "a test that ran has a record of its load"
    observed = verdict.load.observed
    size = verdict.differing(Subject.NODES) or counted(observed.nodes, "node")
    cluster = f"{observed.system}: {size if observed.nodes else 'no cluster'}"
    if run.cluster.conditions:
        cluster += f" ({run.cluster.conditions})"
    addresses = () if run.foreign else run.cluster.addresses
    answered = run.ledger.measured.timeline.shares
    shares = answered.lines(addresses, run.cluster.names(), profile_text.tails(verdict.result))
    lines = verdict.ranked_figures(cluster, shares)
    window = verdict.window
    if run.plan.is_closed_loop and window.user_s and not window.latencies.failed_with(NO_FILES):
        lines += screen.lines(Rank.REMARKS, _bottleneck(run, verdict, observed))
    return lines


def _bottleneck(run: Run, verdict: Verdict, observed: Observed) -> str:
    ended_s = run.environment.stats.total.total_response_time / 1e3
    waited_s = ended_s + sum(wait.age_s for wait in run.ledger.open)
    may_pause = bool(run.options.dkv_think_time) or not all(map(choices.is_packaged, run.environment.user_classes))
    has_our_users = bool(observed.kv_classes)
    return bottleneck.line(
        verdict.window,
        observed.users,
        waited_s,
        has_our_users=has_our_users,
        may_pause=may_pause,
        diagnosis=verdict.result.diagnosis,
    )


def of_first_crash(run: Run, crashes: Sequence[Crash]) -> Iterator[Line]:
    """Yield the last lines of the log of the first node or service that crashed.

    They are printed because the logs of a temporary cluster are about to be deleted.
    """
    for crash in crashes[:1]:
        yield Line(Rank.ALWAYS, f"the log of {crash.node} ends with:")
        for line in run.cluster.owned().public_tail(crash.node, LOG_LINES, end=crash.log_end):
            yield Line(Rank.ALWAYS, f"  {clean(line)}")
