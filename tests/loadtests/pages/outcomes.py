"""The outcome of a synthetic load test, from which tests make pages and files."""

from dkv_harness.load.counters.timeline import Condition, Timeline, Usage
from dkv_harness.load.counters.window import Window
from dkv_harness.load.options import flags
from dkv_harness.load.pages import results
from dkv_harness.load.verdict.verdict import Reason, Verdict

HOST = {"system": "Linux", "processors": 2, "load_average_before": 0.1}


def outcome(took_ms: float, *troubles: Reason, **options: object) -> results.Outcome:
    """Twelve seconds of 20 requests, with one that fails, on a node that uses half a core."""
    window, timeline, given = Window(100), Timeline(), flags.completed(None)
    window.ended_s = 112
    vars(given).update(dkv_rate="20", **options)
    for at_s in range(100, 113):
        timeline.note_poll(at_s, [Condition("<script> killed")] * (at_s == 105), 5)
        timeline.used(at_s, {"<script>": Usage(at_s / 2, 2**20)})
        for _ in range(20):
            timeline.request(at_s, took_ms, failed=False)
            window.latencies.succeeded("<script>", took_ms / 1e3)
    timeline.request(105, 0, failed=True)
    window.latencies.failed("<script>", "TIMEOUT")
    manifest = {"kind": "locust", "command": "<script>", "host": HOST, "versions": {}, "began": "today"}
    cell = results.cell_of(given, flags.plan_of(given), ["MixedUser"], 5, 1)
    manifest["load"] = results.load_of(given, flags.Plan())
    return results.Outcome(
        "dkv", cell, manifest, Verdict(flags.Plan(), window, troubles), timeline, window.latencies.lines(12)
    )
