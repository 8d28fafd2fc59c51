"""Job control is passed its clock, so that the simulation can run it."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
_CONTROL = ("checkpoints", "drains", "fleet", "incidents", "ladder", "maintenance", "runs", "scheduler")
_AGENT = ("job", "runner/main.py", "runner/worker.py", "runner/cancellation.py", "runner/restarts")
_AGENT += ("node/sessions/server.py", "node/sessions/state.py", "node/ops/dispatcher.py")
_AGENT += ("node/ops/handover.py", "node/ops/oplog.py", "node/ops/progress.py", "node/ops/runners.py")
JOB_CONTROL = (
    *("gridctl/launch", "gridctl/journal", "gridctl/control/controller.py", "gridctl/control/in_folder.py"),
    *(f"gridctl/control/{name}" for name in _CONTROL),
    *(f"agent/gridagent/{name}" for name in _AGENT),
)
#: The machine's side of the ports, and what the simulation does not run.
EXEMPT = (
    "gridctl/control/fleet/trust",  # OpenSSL checks certificates by the machine's clock
    *(f"gridctl/launch/{name}.py" for name in ("notices", "processes", "scratch", "output_copy")),
    *(f"gridctl/launch/{name}.py" for name in ("hosting/channel", "bucket_saves", "site")),
    *(
        f"agent/gridagent/runner/restarts/{name}.py"
        for name in ("first_error", "peers", "resume_args", "storage")
    ),
)
_DIRECT = {"time.time", "time.time_ns", "time.monotonic", "time.monotonic_ns", "time.sleep", "datetime.now"}
_DIRECT |= {"threading.Thread", "threading.Event", "threading.Timer"}


def direct_uses(source: str) -> list[str]:
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            names.append(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{alias.name}" for alias in node.names]
    return [name for name in names if name in _DIRECT]


def test_both_spellings_are_found() -> None:
    assert direct_uses("from time import sleep\nclock.sleep(time.time())") == ["time.sleep", "time.time"]


@pytest.mark.parametrize("place", JOB_CONTROL)
def test_job_control_calls_no_clock_directly(place: str) -> None:
    top = ROOT / place
    paths = [top] if top.is_file() else list(top.rglob("*.py"))
    assert paths
    found = {str(path.relative_to(ROOT)): direct_uses(path.read_text()) for path in paths}
    assert not {name: uses for name, uses in found.items() if uses and not name.startswith(EXEMPT)}
