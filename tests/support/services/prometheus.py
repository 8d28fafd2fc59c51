"""A real Prometheus, and promtool."""

import contextlib
import json
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from support.fleets.agents import free_port
from support.programs import need


def complaints(text: str) -> tuple[int, list[str]]:
    checked = subprocess.run(
        [need("promtool"), "check", "metrics"], input=text, capture_output=True, text=True, check=False
    )
    return checked.returncode, (checked.stdout + checked.stderr).splitlines()


def ask(port: int, what: str, **query: str) -> Any:
    url = f"http://127.0.0.1:{port}/api/v1/{what}?{urllib.parse.urlencode(query)}"
    with urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)["data"]


def value(port: int, query: str) -> list[tuple[dict[str, str], float]]:
    found = ask(port, "query", query=query)["result"]
    return [(series["metric"], float(series["value"][1])) for series in found]


@contextlib.contextmanager
def server(folder: Path) -> Iterator[int]:
    """Run Prometheus with the folder's prometheus.yml, and yield its port."""
    port = free_port()
    command = [
        need("prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (folder / "log").open("w") as log, subprocess.Popen(command, stderr=log, stdout=log) as process:
        try:
            yield port
        finally:
            process.kill()
