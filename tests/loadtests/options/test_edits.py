"""The rate over a test's time: ramps, and what the page's Edit form changes."""

from argparse import Namespace

import pytest
from dkv_harness.load.options import flags
from dkv_harness.load.options.edits import Edits


def test_a_rate_ramp_follows_its_stages_and_ends_after_the_last_one() -> None:
    options = flags.completed(Namespace(dkv_rate="2s:100,1s:100,0s:20,1s:20"))
    edits = Edits(options)
    rates = [edits.rate_at(70 + step / 4) for step in range(17)]
    assert (rates[0], rates[8], rates[12], rates[16]) == (6.25, 100, 20, None)
    assert sum(rates[:16]) / 4 == 4 * flags.plan_of(options).rate_per_s == 220
    assert edits.rate_varies


def test_a_rate_edited_during_a_test_takes_effect_and_is_recorded() -> None:
    edits = Edits(options := flags.completed(Namespace(dkv_rate=50)))
    options.dkv_rate = "50"
    assert (list(edits.follow()), edits.rate_varies) == ([], False)
    options.dkv_rate = "200"
    assert (list(edits.follow()), edits.rate_at(0), edits.rates) == ([], 200, ["50", "200"])


@pytest.mark.parametrize(
    ("before", "name", "value", "why"),
    [
        ({"dkv_rate": "50"}, "dkv_rate", "fast", "expected requests per second"),
        ({"dkv_rate": "50"}, "dkv_rate", "", "began with a rate"),
        ({}, "dkv_rate", "50", "began without a rate"),
        ({"dkv_rate": "50", "dkv_find_limit": True}, "dkv_rate", "60", "--dkv-find-limit chooses"),
        ({"dkv_events": "churn"}, "dkv_rate", "60", "needs the same rate"),
        ({}, "dkv_keys", 7, "needs a new test"),
    ],
)
def test_an_edit_that_cannot_take_effect_is_reported_once_and_undone(
    before: dict, name: str, value: object, why: str
) -> None:
    edits = Edits(options := flags.completed(Namespace(**before)))
    began, rate_per_s = dict(vars(options)), edits.rate_at(0)
    setattr(options, name, value)
    (told,) = edits.follow()
    assert told.startswith(f"--{name.replace('_', '-')} ")
    assert why in told
    assert (vars(options), edits.rate_at(1), list(edits.follow())) == (began, rate_per_s, [])
