"""Measure queries, reports and incident lists on a year of a large fleet's history.

    python benchmarks/history_year.py [--nodes 1024] [--times 37] [--keep DIR]

Generates a year (`year.py`), archives it with `gridctl history compact` and adds samples at the permanent
tier (hourly, two metrics per GPU). Then times saved queries in a running process (20 times each), and whole
commands from process start to exit, with `gridctl version` as the baseline.
`--keep` names a folder for the generated data, which later runs reuse.

CPU time covers all threads, so it bounds the wall time on an idle machine, except for reads from a cold disk.
Wall time includes other load.
"""

import argparse
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import msgspec
import year
import year_samples

from gridctl.client.api import Client
from gridctl.history import History
from gridctl.history.query.ask import compose, parse_options
from gridctl.history.query.ask import questions as saved
from gridctl.home import Home
from gridctl.journal import state_cache
from gridctl.model.policy import Policy
from gridctl.replay.score import quantile
from gridctl.trust import Authority

QUESTIONS = (
    "mttr mtbf false-preemptions lemons swaps spare-use lost-gpu-hours recovered-cost slo covariance".split()
)
COUNT = "SELECT count(*) FROM incidents"
AGAIN = 5
MANY = 20
#: (CPU time of all threads, wall time) in milliseconds.
Took = tuple[float, float]
HEAD = f"{'':44}{'CPU ms':>8}{'median':>8}{'p95':>8}{'wall ms':>8}{'median':>8}{'p95':>8}"
GRIDCTL = [sys.executable, "-c", "from gridctl.cli import main; main()"]


def gridctl(home: Path, *arguments: str) -> tuple[Took, float, str]:
    """Run a command and return its duration, its peak memory in MiB and its output."""
    environment = {**os.environ, "GRIDCTL_HOME": str(home)}
    with tempfile.TemporaryFile() as out:
        begun_s = time.perf_counter()
        process = subprocess.Popen([*GRIDCTL, *arguments], env=environment, stdout=out)
        _, status, used = os.wait4(process.pid, 0)
        wall_s = time.perf_counter() - begun_s
        if status:
            sys.exit(f"gridctl {' '.join(arguments)} ended with {os.waitstatus_to_exitcode(status)}")
        out.seek(0)
        took = ((used.ru_utime + used.ru_stime) * 1000.0, wall_s * 1000.0)
        return took, used.ru_maxrss / 1024, out.read().decode()


def timed(what: Callable[[], object], times: int = AGAIN) -> list[Took]:
    """Return the duration of each of `times` calls."""
    found = []
    for _ in range(times):
        begun_s, cpu_s = time.perf_counter(), time.process_time()
        what()
        found.append(((time.process_time() - cpu_s) * 1000.0, (time.perf_counter() - begun_s) * 1000.0))
    return found


def line(name: str, took: list[Took]) -> str:
    """Format a row: minimum, median and 95th percentile of CPU time, then of wall time."""
    ordered = [sorted(column) for column in zip(*took, strict=True)]
    figures = [quantile(column, share) for column in ordered for share in (0.0, 0.5, 0.95)]
    return f"{name:44}" + "".join(f"{figure:8.0f}" for figure in figures)


def make(home: Path, nodes: int, times: float) -> dict[str, float]:
    """Makes the year, unless it is there. Returns what that cost and how large it is."""
    note = home / "made.json"
    if note.exists():
        found: dict[str, float] = json.loads(note.read_bytes())
        return found
    begun_s = time.perf_counter()
    records, incidents = year.write(home / "journal", nodes, times, "1")
    made_s = time.perf_counter() - begun_s
    (home / "fleet.toml").write_text('[fleet]\nname = "year"\n')
    (_, sealed_ms), sealed_mib, _ = gridctl(home, "history", "compact")
    begun_s = time.perf_counter()
    rows = year_samples.write(home, nodes, "1")
    samples_s = time.perf_counter() - begun_s
    sizes = {
        folder: sum(p.stat().st_size for p in (home / folder).rglob("*") if p.is_file())
        for folder in ("journal", "history")
    }
    sample_bytes = sum(p.stat().st_size for p in (home / "history" / "samples").glob("*"))
    figures = {
        "records": records,
        "incidents": incidents,
        "made_s": made_s,
        "sealed_s": sealed_ms / 1000,
        "sealed_mib": sealed_mib,
        "samples": rows,
        "samples_s": samples_s,
        "bytes_a_sample": sample_bytes / rows,
        "journal_bytes": sizes["journal"],
        "sealed_bytes": sizes["history"] - sample_bytes,
    }
    note.write_bytes(msgspec.json.encode(figures))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=1024)
    parser.add_argument("--times", type=float, default=37.0)
    parser.add_argument("--keep", type=Path)
    arguments = parser.parse_args()
    home = arguments.keep or Path(tempfile.mkdtemp(prefix="gridctl-year-"))
    home.mkdir(parents=True, exist_ok=True)
    try:
        # In a process of its own: a child's peak of memory begins with its parent's.
        with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as aside:
            made = aside.submit(make, home, arguments.nodes, arguments.times).result()
            for name, value in made.items():
                print(f"{name:16} {value:,.2f}")
            aside.submit(questions, home).result()
        commands(home)
    finally:
        if not arguments.keep:
            shutil.rmtree(home)


def questions(home: Path) -> None:
    """Run each saved query in this process, often enough for a 95th percentile."""
    history = History(home / "journal")
    print(f"\n{HEAD}")
    print(line("a new process' first count", timed(lambda: History(home / "journal").query(COUNT))))
    known = saved(home / "questions")
    everything: list[Took] = []
    for name in QUESTIONS:
        sql = compose(history, known[name], parse_options("", ""), Policy())
        took = timed(partial(history.query, sql), MANY)
        everything += took
        print(line(name, took), flush=True)
    print(line("all of them", everything))
    print(f"peak memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB")


def commands(home: Path) -> None:
    """Runs commands as a person types them."""
    select = "SELECT incident FROM incidents WHERE runs > 0 ORDER BY opened_unix_s DESC LIMIT 1 OFFSET 100"
    incident = gridctl(home, "sql", select, "-o", "csv")[2].split()[-1]
    if not (home / "trust").exists():
        Authority.ephemeral(home / "trust", "year").write_identity(home / "trust", "operator", "year", [], 7)
    starts(home)
    gridctl(home, "incidents")
    lines = [("version",), ("incidents",), ("incidents", "--all"), ("incident", "report", incident)]
    print(f"{HEAD} RSS MiB")
    for words in (*lines, *(("ask", name) for name in QUESTIONS)):
        runs = [gridctl(home, *words) for _ in range(AGAIN)]
        mib = max(mib for _, mib, _ in runs)
        command = " ".join(("gridctl", *words))
        print(f"{line(command, [took for took, _, _ in runs])}{mib:8.0f}", flush=True)
    print(f"controller peak memory: {stop_controller(home):.0f} MiB")


def starts(home: Path) -> None:
    """Time a command that has to start the controller. The floor is a home without history."""

    def start(name: str, folder: Path) -> None:
        (_, wall_ms), _, _ = gridctl(folder, "incidents")
        print(f"controller start, {name}: {wall_ms / 1000:.2f} s, {stop_controller(folder):.0f} MiB")

    Home.at(home).state_cache.unlink(missing_ok=True)
    begun_s = time.perf_counter()
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as aside:
        aside.submit(state_cache.refresh, Home.at(home)).result()
    print(f"\nreading the whole journal, and saving its state: {time.perf_counter() - begun_s:.0f} s")
    with tempfile.TemporaryDirectory() as empty:
        shutil.copytree(home / "trust", Path(empty, "trust"))
        shutil.copy(home / "fleet.toml", empty)
        for _ in range(AGAIN):
            start("from the saved state", home)
            start("without history", Path(empty))


def stop_controller(home: Path) -> float:
    """Stop the controller so that the next command starts one, and return its peak memory in MiB."""
    with Client(Home.at(home)) as client:
        pid = client.health()["pid"]
        peak_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
        client.stop()
    while (Path("/proc") / str(pid)).exists():
        time.sleep(0.1)
    Home.at(home).stopped_file.unlink(missing_ok=True)
    return int(peak_kib) / 1024


if __name__ == "__main__":
    main()
