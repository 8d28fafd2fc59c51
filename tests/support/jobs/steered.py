"""Run a script that knows nothing of the tests, with its steps under a test's control.

usage: steered.py FOLDER STEPS SCRIPT ARGS. The script gets FOLDER/out and ARGS. Files in FOLDER:

limit     no rank goes beyond this boundary, except as far as a handover needs it
cutover   "PHASE LENGTH": a cutover's boundary is PHASE modulo LENGTH
kill      "RANK STEP MOMENT": that rank kills itself, once. MOMENT is step (before the update), tail (after
          the optimizer), ended (STEP has just ended) or collective (at its second collective after STEP)
at-R-S    made by rank R when it waits at boundary S
"""

import os
import signal
import sys
import time
import traceback
from pathlib import Path

from gridagent.train import CONTEXT, Session
from gridagent.train.frameworks.run import wrap
from gridagent.train.handover import driver
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.between_steps import CollectiveLog

try:
    from gridagent.train.programs.script import run_script
except ModuleNotFoundError:  # tests/compatibility begins its jobs under earlier releases
    from gridagent.train.auto import run_script

FOLDER = Path(sys.argv[1])
#: Enough for the watch that follows a cutover.
WATCHED_STEPS = 7
seen = {"generation": 0, "until": 0, "collectives": 0}


def words(name):
    try:
        return (FOLDER / name).read_text().split()
    except FileNotFoundError:
        return []


def strike(moment, step):
    session = CONTEXT.session
    if session.is_owner and words("kill") == [str(session.rank), str(step), moment]:
        (FOLDER / "kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def may_go(session):
    generation = session.generation if hasattr(session, "generation") else session.epoch  # before 0.4.0
    if generation != seen["generation"]:
        seen.update(generation=generation, until=session.step + WATCHED_STEPS)
    leader, wanted = session.standbys.leader, FOLDER / f"wanted-{session.step}"
    is_proving = hasattr(session, "proofs") and session.proofs.is_leading  # 0.1.0 has none
    if session.attention or is_proving or (leader and not leader.settled.is_set()):
        wanted.touch()
    limit = words("limit")
    return not limit or session.step < max(int(limit[0]), seen["until"]) or wanted.exists()


def end_step(original, session, *args, **kwargs):
    original(session, *args, **kwargs)
    seen["collectives"] = 0
    strike("ended", session.step - 1)
    while session.is_owner and not may_go(session):
        (FOLDER / f"at-{session.rank}-{session.step}").touch()
        time.sleep(0.02)


def confirm(original, attempts):
    strike("step", CONTEXT.session.step)
    original(attempts)


def tail(original, attempts, *args):
    strike("tail", CONTEXT.session.step)
    original(attempts, *args)


def collective(original, *args):
    seen["collectives"] += 1
    if seen["collectives"] == 2:
        strike("collective", CONTEXT.session.step - 1)
    for frame, _ in traceback.walk_stack(None) if words("kill") else ():  # a moment may name a function
        strike(frame.f_code.co_name, CONTEXT.session.step - 1)
    return original(*args)


def start(now, original=driver.Start):
    if (cutover := words("cutover")) and not CONTEXT.session.attempts.is_aborted:
        phase, length = map(int, cutover)
        now += (phase - now - CONTEXT.session.handovers._driver._coordinator.plan.lead_steps) % length
    return original(now)


wrap(Session, "end_step", end_step)
wrap(Attempts, "vote" if hasattr(Attempts, "vote") else "confirm_gradients", confirm)  # before 0.5.0
wrap(Attempts, "end_step", tail)
wrap(CollectiveLog, "forward", collective)
driver.Start = start
run_script([sys.argv[3], str(FOLDER / "out"), *sys.argv[4:]])
