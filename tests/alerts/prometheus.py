"""A real Prometheus with the manual's settings and rules, in which every duration is divided by ``SPEED``."""

import http.client
import json
import re
import subprocess
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from tests.system.processes import PATIENCE_S
from tests.waiting import eventually

MONITORING = Path(__file__).parents[2] / "dkv" / "docs" / "monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
ALERTS = frozenset(re.findall(r"- alert: (\w+)", RULES))
FIRING = 'ALERTS{alertstate="firing"}'
SPEED = 30
UNIT_MS = {"s": 1000, "m": 60_000, "h": 3_600_000}


def scaled(text: str) -> str:
    """Thresholds have no unit, so they stay as they are."""
    return re.sub(r"\b(\d+)([smh])\b", lambda found: f"{int(found[1]) * UNIT_MS[found[2]] // SPEED}ms", text)


def dashboard_queries() -> list[str]:
    """With Grafana's variables filled in."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [scaled(query.replace("$job", "dkv").replace("$__rate_interval", "1m")) for query in queries]


class Prometheus:
    """It runs until ``close``. It looks for targets only 5 s after its start, so it starts before the nodes do."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        settings = scaled((MONITORING / "prometheus.yml").read_text())
        settings = re.sub(r"static_configs:\s+- targets: .*", "file_sd_configs: [{files: [targets.json]}]", settings)
        (directory / "prometheus.yml").write_text(settings)
        (directory / "alerts.yml").write_text(scaled(RULES))
        self._log, self._began_s, self._targets = directory / "log", time.time(), directory / "targets.json"
        self.address = ""
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
        with self._log.open("w") as log:
            self._child = subprocess.Popen(["prometheus", *flags], cwd=directory, stderr=log)

    def scrape(self, targets: Sequence[str]) -> None:
        """Returns when it has scraped each of them."""
        draft = self._targets.with_suffix(".new")
        draft.write_text(json.dumps([{"targets": targets}]))
        draft.replace(self._targets)
        eventually(self._serves, True)
        eventually(lambda: len(self._ask("query", query="up == 1")), len(targets))

    def _serves(self) -> bool:
        log = self._log.read_text()
        assert self._child.poll() is None, log
        if found := re.search(r'"Listening on".* address=(\S+)', log):
            self.address = found[1]
        return bool(self.address) and "Server is ready" in log

    def close(self) -> None:
        self._child.kill()
        self._child.wait()

    def firing(self) -> set[str]:
        """The alerts that fire now."""
        return {each["metric"]["alertname"] for each in self._ask("query", query=FIRING)}

    def fired(self, since_s: float) -> dict[str, float]:
        """Each alert that has fired since that time, and how many seconds after it it first did."""
        now_s = time.time()
        series = self._ask("query", query=f"{FIRING}[{int((now_s - since_s) * 1000) + 1}ms]", time=now_s)
        firsts = [(max(0.0, each["values"][0][0] - since_s), each["metric"]["alertname"]) for each in series]
        return {alert: after_s for after_s, alert in sorted(firsts, reverse=True)}

    def without_data(self, queries: Sequence[str]) -> list[str]:
        """Those that would draw nothing for the whole run."""
        return [query for query in queries if not self._values(query) - {"NaN"}]

    def _values(self, query: str) -> set[str]:
        series = self._ask("query_range", query=query, start=self._began_s, end=time.time(), step=0.5)
        return {value for each in series for _, value in each["values"]}

    def _ask(self, route: str, **parameters: Any) -> Any:
        with closing(http.client.HTTPConnection(self.address, timeout=PATIENCE_S)) as connection:
            connection.request("GET", f"/api/v1/{route}?{urlencode(parameters)}")
            answer = json.load(connection.getresponse())
        assert answer["status"] == "success", (parameters, answer)
        return answer["data"]["result"]
