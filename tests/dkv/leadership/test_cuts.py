"""When a link counts as cut."""

import pytest

from dkv.leadership.cuts import CutDetector

ROUNDS = {
    "c": (True, True, True),  # The connection is down, the ping is unanswered, and the peer is running.
    "d": (True, True, False),
    "s": (False, True, True),
    ".": (False, False, True),
}


@pytest.mark.parametrize(
    ("rounds", "verdicts"),
    [
        pytest.param("ccccc.", "---##-", id="cut and healed"),
        pytest.param("sssc", "---#", id="the time before the connection times out counts"),
        pytest.param("dddddd", "------", id="a dead peer"),
        pytest.param("dddccc.", "-------", id="a peer whose links come up one by one"),
        pytest.param("ssssss", "------", id="a slow link"),
        pytest.param("ssscssscsss", "---########", id="a link that reconnects and carries nothing"),
        pytest.param("ccccddd", "---###-", id="the peer dies later"),
        pytest.param("cdcdcdc", "----###", id="only some nodes reach the peer"),
        pytest.param("cddddc", "------", id="old evidence"),
    ],
)
def test_a_link_is_declared_down_or_up_according_to_the_recent_ping_results(rounds, verdicts):
    detector = CutDetector()
    found = ""
    for now, letter in enumerate(rounds):
        is_disconnected, is_unanswered, is_running = ROUNDS[letter]
        if is_disconnected:
            detector.note_disconnected("n2", now)
        detector.note_pings(["n2"] * is_unanswered, ["n2"] * is_running, now, now)
        found += "#" if detector.cut(now) == ("n2",) else "-"
    assert found == verdicts
