"""A real Prometheus for tests."""

import json
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

from tests.support.clients.http_requests import ask
from tests.support.servers.process import Server, free_ports
from tests.support.servers.programs import program


class Prometheus(Server):
    """A Prometheus that runs these jobs, and evaluates a file of rules every second."""

    name = "prometheus"

    def __init__(self, folder: Path, jobs: Sequence[object], rules: Path) -> None:
        (self.port,) = free_ports(1)
        (folder / "prometheus.yml").write_text(
            yaml.safe_dump(
                {
                    "global": {"evaluation_interval": "1s", "scrape_interval": "2s"},
                    "rule_files": [str(rules)],
                    "scrape_configs": list(jobs),
                }
            )
        )
        super().__init__(
            [
                str(program("prometheus")),
                f"--config.file={folder}/prometheus.yml",
                f"--storage.tsdb.path={folder}/prometheus",
                f"--web.listen-address=127.0.0.1:{self.port}",
            ],
            lambda line: "ready to receive web requests" in line,
        )

    def get(self, path: str, **parameters: str) -> Any:
        status, body = ask(self.port, "GET", f"/api/v1/{path}?{urlencode(parameters)}")
        assert status == 200, (parameters, body)
        return json.loads(body)["data"]

    def query(self, query: str) -> list[tuple[dict[str, str], float]]:
        """Returns the labels and the current value of each series."""
        rows = self.get("query", query=query)["result"]
        return [(row["metric"], float(row["value"][1])) for row in rows]

    def has_data(self, query: str) -> bool:
        return any(math.isfinite(value) for _, value in self.query(query))

    def alerts(self, name: str, state: str = "") -> list[dict[str, Any]]:
        """Returns the active alerts of a rule. `state` selects pending or firing ones."""
        return [
            alert
            for alert in self.get("alerts")["alerts"]
            if alert["labels"]["alertname"] == name and state in ("", alert["state"])
        ]


def static_job(name: str, addresses: Sequence[str]) -> object:
    return {"job_name": name, "static_configs": [{"targets": list(addresses)}]}


@contextmanager
def scraping(folder: Path, jobs: Sequence[object], rules: Path) -> Iterator[Prometheus]:
    server = Prometheus(folder, jobs, rules)
    try:
        server.start()
        yield server
    finally:
        server.kill()
