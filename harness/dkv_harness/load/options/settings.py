"""Lists the settings that a test ran with. The command line does not tell them if a file or the page gave some."""

from argparse import Namespace
from collections.abc import Mapping, Sequence

from dkv_harness.load.options import flags
from dkv_harness.results.load_record import LoadRecord
from dkv_harness.runtime.masking import masked

_RECORDED_APART = ("num_users", "spawn_rate", "run_time", "host", "user_classes", "dkv_keys_given")
"""The options that may hold a value which the test did not use."""
_OF_LOCUST = ("tags", "exclude_tags", "processes", "profile")


def of_test(
    options: Namespace,
    at_launch: Mapping[str, object],
    plan: flags.Plan,
    load: LoadRecord,
    host: str | None,
    rates: Sequence[str],
) -> dict[str, str]:
    """Return the settings by the names of their flags, without secrets and without dkv's flags at their defaults.

    ``at_launch`` has the options as Locust parsed them. A locustfile's own option is listed only if it has changed
    since, as on the page, because a variable may have given it a secret that nothing marks as one. ``rates`` lists the
    rates of a test that had several.
    """
    asked = load.asked
    found: dict[str, object] = {
        "user classes": [*load.observed.kv_classes, *load.observed.other_classes],
        "load shape": asked.shape,
        "--users": asked.users,
        "--spawn-rate": None if asked.shape else asked.spawn_rate_per_s,
        "--run-time": asked.run_time_s and f"{asked.run_time_s:.10g}s",
        "--host": host,
    }
    found |= {_flag(name): getattr(options, name, None) for name in _OF_LOCUST}
    found = {name: value for name, value in found.items() if value}
    given = flags.given(options)
    for name, value in vars(options).items():
        has_changed = name not in _RECORDED_APART and value != at_launch.get(name, value)
        if _flag(name) in given or (has_changed and value not in (None, "")):
            found[_flag(name)] = value
    if plan.events:
        found["--dkv-events"] = plan.listed
    if rates or (plan.rate_per_s and not plan.finds_limit):
        found["--dkv-rate"] = " then ".join(rates) or plan.rate_per_s
    return {name: masked(_text(value)) for name, value in found.items()}


def _flag(option: str) -> str:
    return f"--{option.replace('_', '-')}"


def _text(value: object) -> str:
    if isinstance(value, list | tuple | set):
        return " ".join(sorted(map(str, value)))
    return f"{value:.10g}" if isinstance(value, float) else str(value)
