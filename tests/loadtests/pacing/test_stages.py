"""How many users a ramp wants at each time."""

import pytest
from dkv_harness.load.pacing.stages import parse_stages, users_at


@pytest.mark.parametrize(
    ("time_s", "users"), [(0.01, 1), (5, 50), (10, 100), (69, 100), (70, 20), (75, 10), (80, None)]
)
def test_the_user_count_follows_the_stages_of_a_ramp(time_s: float, users: int | None) -> None:
    assert users_at(parse_stages("10s:100, 1m:100,0s:20,10s:0"), time_s) == users


@pytest.mark.parametrize("text", ["10", "10:5", "10s:-1", "10s:5,", "0s:5", "10s:0", "1w:5", "1s:9999999"])
def test_an_invalid_ramp_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(ValueError, match=r"--dkv-ramp: .* 30s:100"):
        parse_stages(text)
