"""A leader that only a node's log shows is added to the samples."""

from pathlib import Path

import msgspec
import pytest
from dkv_harness.history.events import Header
from dkv_harness.history.records import LogSizes, NodeSample, Validity, Verdict
from dkv_harness.report import files, statistics
from dkv_harness.report.elections import with_logged_leaders
from dkv_harness.report.logs import Line

from tests.harness.report import synthetic, unpacking

WON = "info n2 leads in term 2 logger=dkv.node.status"


def poll(time_s: float, role: str, term: int) -> list[NodeSample]:
    """The ``role`` and ``term`` are those of n2. The node n1 is cut off, and still says that it leads."""
    return [
        NodeSample(time_s=time_s, node="n1", process="running", role="leader", term=1),
        NodeSample(time_s=time_s, node="n2", process="running", role=role, term=term),
    ]


@pytest.mark.parametrize(
    ("later", "line", "leads_at_s"),
    [
        ([], Line(1.5, "n2", WON), [1.5]),
        (poll(2, "leader", 2), Line(1.5, "n2", WON), [1.5, 2]),
        (poll(2, "", 0), Line(1.5, "n2", WON), [1.5]),
        (poll(2, "follower", 3), Line(1.5, "n2", WON), [1.5]),
        (poll(2, "candidate", 2), Line(1.5, "n2", WON), [2]),
        (poll(2, "leader", 2), Line(2.1, "n2", WON), [2]),
        ([], Line(0.5, "n1", "info n1 leads in term 1 logger=dkv.node.status"), []),
        ([], Line(1.5, "n1", WON), []),
        ([], Line(1.5, "n2", "n2 leads in term 2"), []),
    ],
    ids=["last", "seen later", "killed", "deposed", "slow poll", "seen", "before the polls", "follower", "not dkv"],
)
def test_a_node_leads_from_the_line_in_which_it_says_so(later, line, leads_at_s):
    samples = with_logged_leaders([*poll(1, "follower", 1), *later], [line])
    assert [each.time_s for each in samples if (each.role, each.term) == ("leader", 2)] == leads_at_s
    assert [each.time_s for each in samples] == sorted(each.time_s for each in samples)
    assert statistics.removals(samples) == {}


def test_the_page_has_a_leader_that_was_elected_after_the_last_poll(tmp_path: Path):
    verdict = Verdict(validity=Validity.INVALID, sentence="", checks=(), assumptions=(), statistics={})
    synthetic.write_files(tmp_path, {}, Header(), [], [], poll(1, "follower", 1), verdict)
    line = b'{"level":"info","event":"n2 leads in term 2","logger":"dkv.node.status"}\n'
    log = tmp_path / "cluster/nodes/n2/stderr.log"
    log.parent.mkdir(parents=True)
    log.write_bytes(line)
    sizes = LogSizes(time_s=1.5, wall_s=0, waited_s=0.02, sizes={"n2/stderr.log": len(line)})
    (tmp_path / "logs.jsonl").write_bytes(msgspec.json.encode(sizes) + b"\n")
    page = unpacking.data(files.write(tmp_path).read_text("utf-8"))
    assert [page["names"][role] for role in page["samples"]["role"]] == ["leader", "follower", "leader", "leader"]
