"""Settings for all tests: none depends on the machine's speed, and every skip gives its reason."""

import os
import shutil
import signal
import sys

import pytest
from _pytest import runner
from hypothesis import HealthCheck, settings

# Hundreds of processes import our modules; without bytecode files each would compile them again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# Parallel tests share the cores, and busy-waiting OpenMP threads would starve them.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# An agent of a test reads the sources that its test gives it, never this machine's kernel log or devices.
os.environ["GRIDAGENT_DISCOVER"] = "0"
# Fork servers and agents outlive a test, and a plan compares the environments of their children.
runner._update_current_test_var = lambda *_: None
# A shell starts `make test &` with Ctrl-C ignored, which every process of the tests would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Use the same few examples in every run, so that failures are reproducible. `make matrix` tries new ones.
patient = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("few", patient, max_examples=25, derandomize=True, database=None)
settings.register_profile("many", patient, max_examples=300, derandomize=False)
settings.load_profile("few")

#: Test file -> programs that it needs and a fresh machine lacks. In CI a missing one is a failure.
NEEDED = {
    "trust/test_keyring.py": ("gnome-keyring-daemon", "dbus-daemon", "dbus-send"),
    "agent/test_nvml.py": ("gcc",),
    "agent/test_nvml_serve.py": ("gcc",),
    "agent/test_amdsmi.py": ("gcc",),
    "compatibility/test_cluster.py": ("gcc", "psql"),
    "compatibility/test_runbooks.py": ("gcc",),
    "compatibility/test_stored_data.py": ("gcc",),
}
#: The Debian packages that provide them.
PACKAGES = {"gcc": "gcc libc6-dev", "gnome-keyring-daemon": "gnome-keyring", "psql": "postgresql"}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample", action="store_true", help="of the tests with real processes only `quick` ones"
    )
    parser.addoption("--cuda", action="store_true", help="run the tests marked `device` on real GPUs")


def sample(items: list[pytest.Item]) -> list[pytest.Item]:
    """Of the tests with real processes, keep the first case of each that is marked `quick`."""
    quick = [
        item for item in items if item.get_closest_marker("quick") and not item.get_closest_marker("matrix")
    ]
    firsts = {item.nodeid.partition("[")[0]: item for item in reversed(quick)}.values()
    slow = (
        "tests/real/",
        "tests/docs/test_run.py",
        "tests/compatibility/",
        "tests/scenarios/incidents/test_fleet_day.py",
    )
    return [item for item in items if not item.nodeid.startswith(slow) or item in firsts]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--sample"):
        items[:] = sample(items)
    if os.environ.get("CI"):
        return
    for item in items:
        missing = [
            name
            for name in NEEDED.get(f"{item.path.parent.name}/{item.path.name}", ())
            if shutil.which(name) is None
        ]
        if missing:
            packages = sorted({PACKAGES.get(name, "dbus") for name in missing})
            reason = f"{', '.join(missing)} missing: apt-get install {' '.join(packages)}"
            item.add_marker(pytest.mark.skip(reason=reason))
