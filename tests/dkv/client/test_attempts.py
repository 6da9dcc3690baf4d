"""For how long a call may pause between its attempts."""

import math

import pytest
from msgspec.structs import replace

from dkv.client.kernel.attempts import Attempts
from dkv.client.kernel.retry import Retry
from dkv.client.requests import calls


@pytest.mark.parametrize(("backoff_s_max", "times_s"), [(math.inf, [100, 97, 95]), (4.0, [4, 1, -1])])
def test_the_time_limit_for_retry_pauses_starts_at_the_first_pause(backoff_s_max, times_s):
    attempts = Attempts(replace(calls.leader(), backoff_s_max=backoff_s_max), Retry(), deadline=120.0)
    assert [attempts.time_for_pause_s(now) for now in (20.0, 23.0, 25.0)] == times_s
