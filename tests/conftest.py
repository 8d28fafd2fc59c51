"""Settings for all tests: none depends on the machine's speed, and every skip gives its reason."""

import gc
import os
import signal
import sys
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest
from _pytest import runner
from _pytest.assertion import rewrite
from hypothesis import HealthCheck, settings

from support.ci import rotation
from support.ci.durations import file_of, read_durations
from support.ci.recorder import Recorder
from support.programs import Watch

# Hundreds of processes import our modules; without bytecode files each would compile them again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
# Parallel tests share the cores, and busy-waiting OpenMP threads would starve them.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# An agent of a test reads the sources that its test gives it, never this machine's kernel log or devices.
os.environ["GRIDAGENT_DISCOVER"] = "0"
# Each node test imports torch on two nodes. Its own tests turn it on, and so does the value 1.
os.environ.setdefault("GRIDAGENT_NODE_TEST", "0")
# Fork servers and agents outlive a test, and a plan compares the environments of their children.
runner._update_current_test_var = lambda *_: None
# A shell starts `make test &` with Ctrl-C ignored, which every process of the tests would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)
# Collection leaves millions of objects, and by default Python scans young ones after every 700 new ones.
gc.set_threshold(100_000)

# Use the same few examples in every run, so that failures are reproducible. `make matrix` tries new ones.
patient = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("few", patient, max_examples=25, derandomize=True, database=None)
settings.register_profile("many", patient, max_examples=100, derandomize=False)
settings.load_profile("few")

#: Tests with real processes, and one that takes as long.
REAL = (
    "tests/real/",
    "tests/docs/test_run.py",
    "tests/compatibility/",
    "tests/scenarios/incidents/test_fleet_day.py",
)
#: These start first. One that began with the unit tests would run on alone for minutes.
LEADING = (*REAL, "tests/matrix/", "tests/scenarios/test_simulated_jobs.py")
PASSED = pytest.StashKey[bool]()
#: Assumed for a file or a matrix case without a recorded duration, so that it starts early.
UNRECORDED_S = 60


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", action="store_true", help="what `make test` runs: see `quick` and `costly`")
    parser.addoption("--resume", type=Path, help="leave out the tests in this file, and add those that pass")
    parser.addoption("--cuda", action="store_true", help="run the tests marked `device` on real GPUs")
    parser.addoption(
        "--turn", type=int, help="run only the cases marked `rotating` that are due in this turn"
    )
    parser.addoption("--draw-s", type=int, help="with --turn: run only so many seconds of matrix cases")
    parser.addoption("--record-durations", action="store_true", help="update .ci/durations.txt")


def pytest_configure(config: pytest.Config) -> None:
    # Linux divides the cores among sessions, and each rank has one: in a shared one, workers would starve.
    if hasattr(config, "workerinput"):
        os.setsid()
    config.pluginmanager.register(Watch())
    if config.getoption("--record-durations"):
        config.pluginmanager.register(Recorder(config))


def pytest_collection(session: pytest.Session) -> None:
    """Compile this worker's share of the test files: else each worker compiles all, at the same time."""
    config = session.config
    if not (worker := getattr(config, "workerinput", None)):
        return
    folders = [Path(file_of(word)).absolute() for word in config.args]
    files = [file for folder in folders for file in sorted(folder.rglob("test_*.py"))]
    for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
        cached = rewrite.get_cache_dir(file) / f"{file.stem}{rewrite.PYC_TAIL}"
        if cached.exists() or pytest_ignore_collect(file, config) or not rewrite.try_makedirs(cached.parent):
            continue
        with suppress(SyntaxError):  # collection reports it
            digest, code = rewrite._rewrite_test(file, config)
            rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, digest, cached)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file of which `--sample` would keep nothing."""
    if not collection_path.match("test_*.py"):
        return None
    file = collection_path.as_posix().removeprefix(f"{config.rootpath}/")
    if config.getoption("--sample") and file.startswith(REAL):
        return "mark.quick" not in collection_path.read_text() or None
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Hide what earlier tests left from the collector, and from a `Session`, which scans all objects."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "call":
        item.stash[PASSED] = report.passed
    resume = item.config.getoption("--resume")
    if resume and report.when == "teardown" and report.passed and item.stash.get(PASSED, False):
        with resume.open("a") as passed:
            passed.write(f"{item.nodeid}\n")
    return report


def sample(items: list[pytest.Item]) -> list[pytest.Item]:
    """Keep the first case of each `quick` test with real processes, and of each `costly` one with cases."""
    tests: dict[str, list[pytest.Item]] = {}
    for item in items:
        if not item.get_closest_marker("matrix"):
            tests.setdefault(item.nodeid.partition("[")[0], []).append(item)
    kept = set()
    for name, cases in tests.items():
        if name.startswith(REAL):
            kept.update([case for case in cases if case.get_closest_marker("quick")][:1])
        elif not cases[0].get_closest_marker("costly"):
            kept.update(cases)
        elif len(cases) > 1:
            kept.add(cases[0])
    covered = {item.path for item in kept}
    for name, (first, *_) in tests.items():
        if first.path not in covered and not name.startswith(REAL):  # no file is left out altogether
            covered.add(first.path)
            kept.add(first)
    return [item for item in items if item in kept]


def longest_first(items: list[pytest.Item], durations: dict[str, int]) -> list[pytest.Item]:
    """Order the files so that no worker is left alone with a long one. Those with real processes lead."""
    files_s: dict[str, float] = {}
    counted = set()
    for item in items:
        file = file_of(item.nodeid)
        name = item.nodeid if item.get_closest_marker("matrix") else file
        if name not in counted:
            counted.add(name)
            files_s[file] = files_s.get(file, 0) + durations.get(name, UNRECORDED_S)

    def place(item: pytest.Item) -> tuple[bool, float]:
        file = file_of(item.nodeid)
        return not file.startswith(LEADING), -files_s[file]

    return sorted(items, key=place)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_finish(session: pytest.Session) -> None:
    """Order what `-m` and `-k` have left, before xdist hands it out."""
    if hasattr(session.config, "workerinput"):
        session.items[:] = longest_first(session.items, read_durations(session.config.rootpath))


@pytest.hookimpl(tryfirst=True)  # before the `Recorder` counts the tests that are not in the matrix
def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("rotating"):
        item.add_marker(pytest.mark.matrix)


def of_turn(items: list[pytest.Item], config: pytest.Config) -> list[pytest.Item]:
    """Keep the matrix cases of this turn: all that are due, or with `--draw-s` only a few."""
    turn = config.getoption("--turn")
    if (budget_s := config.getoption("--draw-s")) is None:
        rotating = {item.nodeid for item in items if item.get_closest_marker("rotating")}
        left_out = {case for case in rotating if not rotation.is_due(case, turn)}
    else:
        matrix = [item for item in items if item.get_closest_marker("matrix")]
        shared = [item.nodeid for item in matrix if not item.get_closest_marker("alone")]
        drawn = rotation.draw(shared, read_durations(config.rootpath), turn, budget_s)
        left_out = {item.nodeid for item in matrix} - drawn
    return [item for item in items if item.nodeid not in left_out]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--sample"):
        items[:] = sample(items)
    if config.getoption("--turn") is not None:
        items[:] = of_turn(items, config)
    if (resume := config.getoption("--resume")) and resume.exists():
        passed = set(resume.read_text().splitlines())
        items[:] = [item for item in items if item.nodeid not in passed]
    for item in items:
        if item.get_closest_marker("matrix") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(1800))
