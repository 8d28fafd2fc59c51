"""Leave one job alone with seeded faults: real agents, controller and gloo ranks on five nodes.

  night     for each script: crashes, stopped ranks, hangs and lost nodes, also two at once, during a recovery
            and with the controller down; slow nodes, outages of OUTAGE_S (300) and NaN losses. Nobody gives a
            command, except that dead nodes are switched on again, and slow ones are uncordoned
  torchrun  the same kills under `torchrun --max-restarts`, with a restart in place, and with live recovery

`torchrun` counts as lost how much later the third step after a kill ends. GRIDCTL_DEMO_STEP_S sets the least
time of a step, and GRIDCTL_DEMO_SAVE_STEPS the interval of the plain script's checkpoints.

usage: python benchmarks/endurance.py [night|torchrun] [--scripts ddp fsdp trainer plain] [--faults 100]
                                      [--only KIND ...] [--launch] [--overhead 1%|100%|off]
"""

import argparse
import os
import signal
import statistics
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random

from launched_night import LaunchedNight
from night_troubles import troubles_of

from gridctl.client.queries import fetch_digest
from gridctl.demo import DemoError, in_temporary_folder
from gridctl.demo.fleet import read_log
from gridctl.demo.night.faults import FAULTS, Outcome, suffer
from gridctl.demo.night.fleet import JOB, POLICY, SCRIPTS, NightFleet

#: Beside torchrun, short steps keep those that are redone from hiding the rest. In a night, longer ones leave
#: the cores to the recoveries, as training on a GPU does.
STEP_S, NIGHT_STEP_S = 0.1, 0.5
#: Faults are hours apart in a real job, so what is kept warm has loaded by then.
SETTLE_S = 25.0


def footprint(fleet: NightFleet) -> dict[str, tuple[float, int]]:
    """Return the resident megabytes and open descriptors of the controller, and of the largest agent."""
    found = {}
    for name, pid in fleet.pids().items():
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        size = pages * os.sysconf("SC_PAGE_SIZE") / 1e6, len(list(Path(f"/proc/{pid}/fd").iterdir()))
        kind = name.split()[0]
        found[kind] = max(size, found.get(kind, size))
    return found


def with_overhead(overhead: str) -> str:
    return f'{POLICY}[[protect]]\noverhead = "{overhead}"\n'


def has_slots(fleet: NightFleet) -> bool:
    """Each generation begins without slots of its own."""
    return all(rank.protection.slot_steps for rank in fleet.job().ranks)


def night(kind: type[NightFleet], script: str, count: int, seed: int, only: list[str], overhead: str) -> bool:
    """Return whether the job needed no person, and computed what an undisturbed one does."""
    rng, outcomes, sizes = Random(seed), defaultdict(list), []
    kinds = FAULTS | troubles_of(script)
    names = [name for name in kinds if name in only or not only]
    faults = [name for _ in range(count) for name in rng.sample(names, len(names))]
    with in_temporary_folder(partial(kind, script=script, step_s=NIGHT_STEP_S)) as fleet:
        fleet.start(with_overhead(overhead))
        fleet.launch()
        for number, fault in enumerate(faults[:count], 1):
            try:
                if script != "plain" and number % 4:
                    fleet.until(partial(has_slots, fleet), "the ranks to take slots")
                outcome = suffer(fleet, fault, rng, kinds)
            except DemoError as error:
                print(f"{script}: fault {number} needed a person: {error}")
                print(fleet.tail("launch"), file=sys.stderr)
                return False
            print(f"  {number:3} {fault:20} {outcome.lost_s:5.1f} s", file=sys.stderr, flush=True)
            outcomes[fault].append(outcome)
            sizes.append(footprint(fleet))
        digest = fetch_digest(fleet.client)
        differences = fleet.differences(steps := fleet.finish())
    print(f"{script}: {digest.summary}")
    print(f"  {steps} steps; differences from an undisturbed run: {', '.join(differences) or 'none'}")
    print_outcomes(outcomes)
    for daemon in ("controller", "agent"):
        quarters = [sizes[at * count // 4 : (at + 1) * count // 4] for at in range(4)]
        peaks = [
            [max(size.get(daemon, (0, 0))[at] for size in part) for at in (0, 1)] for part in quarters if part
        ]
        print(
            f"  {daemon}, peak of each quarter: " + ", ".join(f"{mb:.0f} MB {fds} fds" for mb, fds in peaks)
        )
    return not (differences or digest.waiting)


def print_outcomes(outcomes: dict[str, list[Outcome]]) -> None:
    print(f"  {'fault':20} count  acted after, s (median, max)  lost, s (median, max)")
    for fault, found in sorted(outcomes.items()):
        acted, lost = [o.acted_s for o in found], [o.lost_s for o in found]
        cells = (f"{statistics.median(times):8.1f} {max(times):6.1f}" for times in (acted, lost))
        print(f"  {fault:20} {len(found):5}  " + "             ".join(cells), flush=True)


def kill_and_time(fleet: NightFleet, rank: int, phase: int) -> float:
    """Kill a rank `phase` steps after the script's checkpoint; return how much later the next steps end."""
    time.sleep(SETTLE_S)
    while (step := fleet.last_step(JOB, rank)) % fleet.save_steps != phase:
        time.sleep(0.005)
    time.sleep(STEP_S * 1.05)  # into the next step: the scripts sleep after they have logged
    os.kill(fleet.pid_of(rank), signal.SIGKILL)
    fleet.until(lambda: fleet.step(JOB) >= step + 3, "the job to train on", 300.0)
    ended_unix_s: dict[object, float] = {}
    for row in read_log(fleet.root / JOB, (rank + 1) % fleet.world_size):
        ended_unix_s.setdefault(row[0], float(str(row[2])))
    usual_s = statistics.median(ended_unix_s[step - n] - ended_unix_s[step - n - 1] for n in range(15))
    return ended_unix_s[step + 3] - ended_unix_s[step] - 3 * usual_s


def beside_torchrun(count: int, seed: int) -> None:
    """Each system has the machine to itself, and no spare node."""
    floor_s = 0.0
    for system, script in (("torchrun", "plain"), ("restart in place", "plain"), ("live recovery", "ddp")):
        with in_temporary_folder(partial(NightFleet, script=script, step_s=STEP_S)) as fleet:
            if system == "torchrun":
                fleet.launch_by_torchrun()
            else:
                fleet.start(with_overhead("off"), spare_nodes=())
                fleet.launch()
            rng = Random(seed)
            kills = [(rng.randrange(3), rng.randrange(1, fleet.save_steps - 2)) for _ in range(count)]
            lost = [kill_and_time(fleet, rank, phase) for rank, phase in kills]
        median_s = statistics.median(lost)
        floor_s = floor_s or median_s
        each = " ".join(f"{lost_s:.2f}" for lost_s in lost)
        print(
            f"{system:17} lost {median_s:5.2f} s, 1/{floor_s / median_s:.1f} of torchrun ({each})", flush=True
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("part", nargs="?", choices=("night", "torchrun"))
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--only", nargs="+", choices=[*FAULTS, *troubles_of("ddp")], default=[])
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--launch", action="store_true", help="a night with `gridctl launch` on each node")
    parser.add_argument("--overhead", default="1%", help='the budget, or "off"')
    options = parser.parse_args()
    if options.part != "night":
        beside_torchrun(options.kills, options.seed)
    if options.part != "torchrun":
        kind = LaunchedNight if options.launch else NightFleet
        passed = [
            night(kind, script, options.faults, options.seed, options.only, options.overhead)
            for script in options.scripts
        ]
        sys.exit(not all(passed))


if __name__ == "__main__":
    main()
