"""A kept run lists the settings that its test ran with."""

from argparse import Namespace

from dkv_harness.load.options import flags, settings
from dkv_harness.results.load_record import Asked, LoadRecord, Observed


def test_saved_settings_include_web_form_edits_but_no_secrets_or_unused_options() -> None:
    options = flags.completed(Namespace(run_time=60, basket=1, database="opaque", tags=None))
    at_launch = dict(vars(options))
    vars(options).update(dkv_rate="80", dkv_level="weak", basket=3)
    load = LoadRecord(Asked(users=5, spawn_rate_per_s=2.0), Observed(kv_classes=("Mine",)))
    found = settings.of_test(options, at_launch, flags.plan_of(options), load, "http://ann:pass@db", ["50", "80"])
    assert "pass" not in found.pop("--host")
    assert found == {
        "user classes": "Mine",
        "--users": "5",
        "--spawn-rate": "2",
        "--basket": "3",
        "--dkv-rate": "50 then 80",
        "--dkv-level": "weak",
    }
