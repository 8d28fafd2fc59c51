"""What `gridctl launch` costs beside torchrun: the time to start and to exit, and memory and CPU on a node.

  start      from the command to the first step of all ranks, in alternating runs of the demo's scripts
  end        from the last step of all ranks to the command's exit, likewise
  footprint  all processes of the busiest node but the ranks, while the job trains

A node is one launcher with a loopback address of its own. Memory is the sum of the processes' proportional
set sizes, so a page that they share counts once. `footprint` runs ranks that only sleep, unless --session.

usage: python benchmarks/launch.py [start|end|footprint] [--ranks 8] [--nodes 1 10] [--runs 5] [--session]
"""

import argparse
import contextlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import gridctl.demo
from gridagent.runner.tree import Process, read_process
from gridctl.demo.fleet import free_port, read_log

DEMO = Path(gridctl.demo.__file__).parent
LAUNCHERS = {"torchrun": ["-m", "torch.distributed.run"], "gridctl launch": ["-m", "gridctl", "launch"]}
SLEEPER = """\
import json, os, sys, time
with open(f"{sys.argv[1]}/rank-{os.environ['RANK']}.jsonl", "a+", buffering=1) as log:
    for step in range(10**9):
        print(json.dumps([step, "", time.time(), os.getpid()]), file=log)
        print("step", step, flush=True)
        time.sleep(1)
"""
SETTLE_S, WINDOW_S = 25.0, 30.0
#: A word of a process's command line -> the part that it is.
PARTS = {"in_folder": "controller", " serve ": "agent", " exec ": "runners", " launch ": "launcher"}


@contextlib.contextmanager
def job(launcher: str, script: str, nodes: int, ranks: int) -> Iterator[tuple[Path, list[int]]]:
    """Start a job, and yield its folder and its launchers once all ranks have taken a step."""
    environ = {**os.environ, "GRIDCTL_DEMO_STEP_S": "1", "OMP_NUM_THREADS": "1"}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "train.py").write_text(script)
        size = [f"--nnodes={nodes}", f"--nproc-per-node={ranks}", f"--master-port={free_port()}"]
        started = []
        for node in range(nodes):
            place = [f"--node-rank={node}", "--master-addr=127.0.0.1", f"--local-addr=127.0.0.{node + 1}"]
            words = [sys.executable, *LAUNCHERS[launcher], *size, *place, "train.py", name, "stop"]
            quiet = subprocess.DEVNULL
            started.append(subprocess.Popen(words, cwd=folder, env=environ, stdout=quiet, stderr=quiet))
        try:
            while not all(read_log(folder, rank) for rank in range(nodes * ranks)):
                if any(process.poll() is not None for process in started):
                    sys.exit(f"{launcher} has ended before the first step")
                time.sleep(0.2)
            yield folder, [process.pid for process in started]
        finally:
            for process in started:
                process.send_signal(signal.SIGINT)
            for process in started:
                process.wait()


def first_step_s(launcher: str, script: str, ranks: int) -> float:
    began_unix_s = time.time()
    with job(launcher, (DEMO / f"{script}.py").read_text(), 1, ranks) as (folder, _):
        return max(float(str(read_log(folder, rank)[0][2])) for rank in range(ranks)) - began_unix_s


def exit_s(launcher: str, script: str, ranks: int) -> float:
    with job(launcher, (DEMO / f"{script}.py").read_text(), 1, ranks) as (folder, (pid,)):
        (folder / "stop").write_text("5")
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        return time.time() - max(float(str(read_log(folder, rank)[-1][2])) for rank in range(ranks))


#: Part -> what it waits for, and how.
TIMED = {"start": ("first step", first_step_s), "end": ("exit", exit_s)}


def compare(part: str, scripts: Sequence[str], ranks: int, runs: int) -> None:
    event, measure_s = TIMED[part]
    for script in scripts:
        times = defaultdict(list)
        for _ in range(runs):
            for launcher in LAUNCHERS:
                times[launcher].append(measure_s(launcher, script, ranks))
        peer_s, own_s = (statistics.median(times[launcher]) for launcher in LAUNCHERS)
        each = " ".join(f"{own - peer:+.1f}" for peer, own in zip(*times.values(), strict=True))
        print(
            f"{script}, {ranks} ranks: {event} after {own_s:.1f} s, torchrun's after {peer_s:.1f} s:"
            f" {own_s - peer_s:+.1f} s, {own_s / peer_s:.2f} x ({each})",
            flush=True,
        )


def own_processes(launcher: int, ranks: set[int]) -> dict[int, Process]:
    """Return the launcher and its descendants, without the ranks."""
    every = filter(None, (read_process(int(name)) for name in os.listdir("/proc") if name.isdecimal()))
    left = {process.pid: process for process in every if process.pid not in ranks}
    found = {launcher: left.pop(launcher)}
    while born := [process for process in left.values() if process.parent in found.keys() | ranks]:
        found |= {process.pid: left.pop(process.pid) for process in born}
    return found


def part_of(pid: int) -> str:
    line = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
    return next((part for word, part in PARTS.items() if word in line), "others")


def memory_mb(pid: int) -> float:
    fields = dict(line.split(":") for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:])
    return int(fields["Pss"].split()[0]) * 1024 / 1e6


def cpu_s(pid: int) -> float:
    """Exact, unlike the ticks in /proc/PID/stat, and with threads that have ended."""
    return time.clock_gettime((~pid << 3) | 2)  # the kernel's encoding of a process's CPU clock


def footprint(script: str, nodes: int, ranks: int) -> None:
    peer_mb = 0.0
    for launcher in LAUNCHERS:
        with job(launcher, script, nodes, ranks) as (folder, launchers):
            time.sleep(SETTLE_S)
            rank_pids = {int(str(read_log(folder, rank)[-1][3])) for rank in range(nodes * ranks)}
            own_ranks = {pid for pid in rank_pids if is_below(pid, launchers[-1])}
            before = {pid: cpu_s(pid) for pid in own_processes(launchers[-1], own_ranks)}  # it leads
            time.sleep(WINDOW_S)
            memory, cpu = defaultdict[str, float](float), defaultdict[str, float](float)
            for pid in own_processes(launchers[-1], own_ranks):
                memory[part_of(pid)] += memory_mb(pid)
                cpu[part_of(pid)] += 100 * (cpu_s(pid) - before.get(pid, 0.0)) / WINDOW_S
        total_mb = sum(memory.values())
        peer_mb = peer_mb or total_mb
        parts = ", ".join(f"{part} {memory[part]:.0f} MB {cpu[part]:.2f} %" for part in sorted(memory))
        print(
            f"{launcher}, {nodes} x {ranks} ranks: {total_mb:.0f} MB ({total_mb / peer_mb:.2f} x torchrun),"
            f" {sum(cpu.values()):.2f} % of a core ({parts})",
            flush=True,
        )


def is_below(pid: int, ancestor: int) -> bool:
    while (process := read_process(pid)) and pid != ancestor:
        pid = process.parent
    return pid == ancestor


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="?", choices=(*TIMED, "footprint"))
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 8], help="on each node")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 10])
    parser.add_argument("--scripts", nargs="+", default=["train_plain", "train_trainer"])
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--session", action="store_true", help="with snapshots and checkpoints")
    options = parser.parse_args()
    for ranks in options.ranks:
        for part in TIMED:
            if options.part in (None, part):
                compare(part, options.scripts, ranks, options.runs)
        for nodes in options.nodes if options.part in (None, "footprint") else ():
            footprint((DEMO / "train.py").read_text() if options.session else SLEEPER, nodes, ranks)


if __name__ == "__main__":
    main()
