"""The short part of ``python -m tests.alerts``."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dkv.node.health import CODES
from tests.alerts.faults import TRIALS
from tests.alerts.prometheus import ALERTS, MONITORING, RULES, dashboard_queries, scaled
from tests.alerts.trial import conduct


def test_every_alert_is_covered_by_a_fault_trial() -> None:
    assert {alert for trial in TRIALS.values() for alert in trial.alerts} == ALERTS


def test_alert_rules_refer_only_to_existing_trouble_codes() -> None:
    assert set("|".join(re.findall(r'trouble\{code=~?"(.*?)"', RULES)).split("|")) <= set(CODES)


def test_scaling_an_alert_rule_shortens_durations_and_keeps_thresholds() -> None:
    assert scaled("rate(x[2m] offset 15s) > 0.25 for: 1h") == "rate(x[4000ms] offset 500ms) > 0.25 for: 120000ms"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_promtool_accepts_the_shipped_prometheus_config_and_rules() -> None:
    done = subprocess.run(
        ["promtool", "check", "config", MONITORING / "prometheus.yml"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert f"{len(ALERTS)} rules found" in done.stdout


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is not installed")
@pytest.mark.timeout(400)
def test_a_memory_alert_fires_and_resolves_and_every_monitoring_query_returns_data(tmp_path: Path) -> None:
    queries = [*dashboard_queries(), *set(re.findall(r"\bdkv_\w+", RULES)), "dkv_no_such_metric"]
    outcome = conduct(TRIALS["nearly-full"], tmp_path, queries)
    assert outcome.flaws == []
    assert "DkvMemoryNearlyFull" in outcome.fired
    assert "DkvMemoryFull" not in outcome.fired
    assert outcome.without_data == ["dkv_no_such_metric"]
