"""A real Prometheus with the manual's settings and rules, in which every duration is divided by ``SPEED``."""

from __future__ import annotations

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

from tests.system.processes import PATIENCE_S, eventually

MONITORING = Path(__file__).parents[2] / "dkv" / "docs" / "monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
ALERTS = frozenset(re.findall(r"- alert: (\w+)", RULES))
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
    """It runs until ``close``."""

    def __init__(self, directory: Path, targets: Sequence[str]) -> None:
        directory.mkdir()
        settings = scaled((MONITORING / "prometheus.yml").read_text())
        (directory / "prometheus.yml").write_text(re.sub("targets: .*", f"targets: {json.dumps(targets)}", settings))
        (directory / "alerts.yml").write_text(scaled(RULES))
        self._log, self._began_s, self._targets = directory / "log", time.time(), len(targets)
        self.address = ""
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address=127.0.0.1:0"]
        with self._log.open("w") as log:
            self._child = subprocess.Popen(["prometheus", *flags], cwd=directory, stderr=log)

    def wait_ready(self) -> None:
        """Until it has scraped every node."""
        eventually(self._serves, True)
        eventually(lambda: len(self._ask("query", query="up == 1")), self._targets)

    def _serves(self) -> bool:
        log = self._log.read_text()
        assert self._child.poll() is None, log
        if found := re.search(r'"Listening on".* address=(\S+)', log):
            self.address = found[1]
        return bool(self.address) and "Server is ready" in log

    def close(self) -> None:
        self._child.kill()
        self._child.wait()

    def firing(self, since_s: float | None = None) -> set[str]:
        """The alerts that fire now, or all that did since then."""
        window = "" if since_s is None else f"[{int((time.time() - since_s) * 1000) + 1}ms]"
        series = self._ask("query", query=f'ALERTS{{alertstate="firing"}}{window}')
        return {each["metric"]["alertname"] for each in series}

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
