"""At which numbers of users ``--reset-stats`` resets."""

import pytest
from dkv_harness.load.pacing.rise import Rise
from dkv_harness.load.pacing.stages import parse_stages


@pytest.mark.parametrize(
    ("ramp", "levels", "resets"),
    [
        ("", "10 10", [10]),
        ("", "0 3 6 3 0", [3, 6]),
        ("", "3 6 3 9", [3, 6]),
        ("", "3 held 6", [3]),
        ("2s:6,8s:6,4s:0", "0 3 6 held 5 3 2", [3, 6]),
        ("20s:3,8s:3", "1 held 2 held 3", [1, 2, 3]),
        ("2s:6,8s:6,2s:12", "3 6 9 12", [3, 6]),
        ("5s:0,1s:2,1s:6,4s:0,2s:9", "0 2 5 4 0 9", [2, 5]),
    ],
)
def test_statistics_are_reset_only_during_the_first_increase_of_the_user_count(
    ramp: str, levels: str, resets: list[int]
) -> None:
    rise, found, users = Rise(parse_stages(ramp) if ramp else ()), [], 0
    for level in levels.split():
        if level == "held":
            rise.held(users)
        elif rise.continues_to(users := int(level)):
            found.append(users)
    assert found == resets
