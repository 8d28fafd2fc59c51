"""Measure what shadow steps add to a swap's pause, and to the steps that they cover.

    python benchmarks/shadow_steps.py [PAIRS]

One DDP job of two ranks, one on each core. Rank 1 moves back and forth, with shadow steps and without in
turn. The spare has no core of its own here, so it runs at the lowest priority while it computes them.
"""

import os
import statistics
import sys
import time
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridctl.client import routes
from gridctl.model.plans import Gate
from support.fleets.forkserver import TRAINING
from support.fleets.scripts import Script, ScriptDrill, ScriptFleet, script

JOB = Script(Path(__file__).parent / "peers" / "timed_steps.py", world=2)
#: The controller reads policy.toml again within this time.
RELOAD_S = 3.0


def renice(pid: int, nice: int) -> None:
    """Where the kernel groups processes by session, only the group's value counts between sessions."""
    with suppress(FileNotFoundError):
        Path(f"/proc/{pid}/autogroup").write_text(str(nice))
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread), nice)


def pause_ms(it: ScriptDrill, *, proves: bool) -> float:
    it.home.policy_file.write_text(f"watch_steps = 1\n[proofs]\nbefore_moves = {str(proves).lower()}\n")
    origin = it.node_of(1)
    spare = it.park(5 if origin == "n2" else 2)
    time.sleep(RELOAD_S)
    plan = it.plan(node=origin)
    run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="benchmark", yes=True))
    is_low = False
    while (now := it.client.driven_run(run.id)).state == "running":
        if is_low != any((step.name, step.state) == ("prove", "started") for step in now.steps):
            is_low = not is_low
            renice(spare.process.pid, 19 * is_low)
        time.sleep(0.05)
    ended = it.ended(run.id)
    assert (ended.state, ended.proof) == ("done", "identical" if proves else ""), ended.text
    it.client.request(routes.UNCORDON, Gate(who="ann", reason="benchmark", yes=True), origin)
    return float(it.cut(plan)["cut_ms"])


def main(pairs: int = 5) -> None:
    pauses_ms, steps_s = defaultdict(list), defaultdict(list)
    with closing(ScriptFleet(TRAINING)) as fleet, script(fleet, JOB) as it:
        it.reach()
        it.run.limit(10**6)
        for proves in [True, False, False, True] * (pairs // 2) + [True, False] * (pairs % 2):
            pauses_ms[proves].append(pause_ms(it, proves=proves))
        for kind, *times_s in map(str.split, (it.run.folder / "out/times-1.txt").read_text().splitlines()):
            steps_s[kind].append([float(time_s) for time_s in times_s])
    for proves, found in pauses_ms.items():
        spread = f"{min(found):.0f} to {max(found):.0f}"
        print(
            f"pause {'with' if proves else 'without'} shadow steps: {statistics.median(found):.0f} ms"
            f" ({spread})"
        )
    medians_s = {
        kind: [statistics.median(one) for one in zip(*found, strict=True)] for kind, found in steps_s.items()
    }
    for kind, (wall_s, cpu_s) in medians_s.items():
        shares = (
            f"{wall_s / medians_s['plain'][0] - 1:+.0%}, CPU time {cpu_s / medians_s['plain'][1] - 1:+.0%}"
        )
        print(f"{len(steps_s[kind])} {kind} steps: {wall_s * 1e3:.0f} ms, {shares}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
