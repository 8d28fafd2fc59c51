"""How fast a year of a large fleet answers: saved questions, reports, lists of incidents.

    python benchmarks/history_year.py [--nodes 1024] [--times 37] [--keep DIR]

Makes a year (`year.py`), seals it with `gridctl history compact`, adds samples at the tier that is kept for
ever (an hour, two metrics a GPU), and asks: questions in a process that runs (twenty times each), and
commands as a person types them, from the start of the process to its end, beside `gridctl version`.
`--keep`: a folder for what was made; the next run takes it from there.

CPU time is that of all threads: on a machine with nothing else to do nothing lasts longer, reads of a cold
disk apart. Wall time has others' load in it.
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
from gridctl.model.policy import Policy
from gridctl.replay.score import quantile
from gridctl.trust import Authority

QUESTIONS = (
    "mttr mtbf false-preemptions lemons swaps spare-use lost-gpu-hours recovered-cost slo covariance".split()
)
COUNT = "SELECT count(*) FROM incidents"
AGAIN = 5
MANY = 20
#: Milliseconds: of CPU, of all threads; and by the clock on the wall.
Took = tuple[float, float]
HEAD = f"{'':44}{'CPU ms':>8}{'median':>8}{'p95':>8}{'wall ms':>8}{'median':>8}{'p95':>8}"
GRIDCTL = [sys.executable, "-c", "from gridctl.cli import main; main()"]


def gridctl(home: Path, *arguments: str) -> tuple[Took, float, str]:
    """What a command took from process start to end, its peak of memory in MiB, and its output."""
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
    """What so many calls took."""
    found = []
    for _ in range(times):
        begun_s, cpu_s = time.perf_counter(), time.process_time()
        what()
        found.append(((time.process_time() - cpu_s) * 1000.0, (time.perf_counter() - begun_s) * 1000.0))
    return found


def line(name: str, took: list[Took]) -> str:
    """Of a table: least, median and 95th percentile of CPU time, then of wall time."""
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
    """Asks in this process, as often as it takes for a 95th percentile."""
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
    print(f"peak of memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB")


def commands(home: Path) -> None:
    """Runs commands as a person types them."""
    select = "SELECT incident FROM incidents WHERE runs > 0 ORDER BY opened_unix_s DESC LIMIT 1 OFFSET 100"
    incident = gridctl(home, "sql", select, "-o", "csv")[2].split()[-1]
    if not (home / "trust").exists():
        Authority.ephemeral(home / "trust", "year").write_identity(home / "trust", "operator", "year", [], 7)
    begun_s = time.perf_counter()
    gridctl(home, "incidents")
    print(f"\na controller that starts on it: {time.perf_counter() - begun_s:.1f} s, then")
    lines = [("version",), ("incidents",), ("incidents", "--all"), ("incident", "report", incident)]
    print(f"{HEAD} RSS MiB")
    for words in (*lines, *(("ask", name) for name in QUESTIONS)):
        runs = [gridctl(home, *words) for _ in range(AGAIN)]
        mib = max(mib for _, mib, _ in runs)
        command = " ".join(("gridctl", *words))
        print(f"{line(command, [took for took, _, _ in runs])}{mib:8.0f}", flush=True)
    with Client(Home.at(home)) as client:
        pid = client.health()["pid"]
        peak_kib = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]
        print(f"that controller's peak of memory: {int(peak_kib) / 1024:.0f} MiB")
        client.stop()
    while (Path("/proc") / str(pid)).exists():
        time.sleep(0.1)


if __name__ == "__main__":
    main()
