"""`gridctl demo -- python SCRIPT`: a short local rehearsal of the user's own script, and its answer."""

import os
import sys
import time

from msgspec.structs import replace

from gridagent.common.script import is_python, script_args
from gridagent.inject.constants import WATCHES_LOOP
from gridagent.wire.rehearsal import NO_STEP, Program
from gridctl.client import routes
from gridctl.demo.progress import Progress
from gridctl.demo.rehearsal import divide, find_gpus, local_controller, require_script
from gridctl.errors import Refused, UsageError
from gridctl.launch.script import inspect, may_be_plain_loop
from gridctl.model.plans import Gate
from gridctl.model.recovery import rehearsals
from gridctl.model.recovery.rehearsals import STEPS_MIN, Rehearsal, RehearsalRequest

_POLL_S = 0.3
_LAUNCHERS = ("torchrun", "torch.distributed.run", "torch.distributed.launch", "accelerate", "deepspeed")
_WITHOUT_SESSION = (
    "the script must use torch.distributed, with one process for each rank, as under torchrun",
    "its loop must call backward() and the step() of a torch optimizer (docs/train/plain-loop.md)",
    "otherwise, `gridctl launch` restarts it from its own checkpoints (docs/train/launch.md)",
)
#: Words in the reason -> what to do about it.
_ADVICE = {
    rehearsals.ENDED_EARLY: "let it train longer, e.g. for more epochs",
    rehearsals.NO_ATTEMPTS: "put each step into `with session.attempt(end_step=True):`"
    " (docs/train/own-loop.md)",
    rehearsals.OUT_OF_STEPS: (
        "`gridctl rehearse --local --framework --steps N -- python SCRIPT` trains for longer"
    ),
    "ModuleNotFoundError": f"the script ran in {sys.executable}: install gridctl where the script trains",
    rehearsals.NOT_DETERMINISTIC: "if it resumes from checkpoints, keep them in this folder:"
    " each run gets a new copy",
}


def program_for(command: list[str]) -> Program:
    """Return one rank's program, whether `command` has Python, a launcher or neither. Raises `UsageError`."""
    python, words = (command[0], script_args(command)) if is_python(command[0]) else ("python", command)
    is_module = len(words) > 1 and words[0] == "-m"
    if words and os.path.basename(words[is_module]) in _LAUNCHERS:  # the demo starts the ranks itself
        words = next((words[at:] for at, word in enumerate(words) if word.endswith(".py")), [])
    elif words is command and not command[0].endswith(".py"):
        words = []
    if not words:
        raise UsageError("after --, give one rank's command: `python SCRIPT ...` or `python -m MODULE ...`")
    require_script(words)
    # A script with a Session of its own runs the same under --framework.
    argv = [os.path.abspath(python) if "/" in python else python, *words]
    is_plain = may_be_plain_loop(inspect([sys.executable, *words], os.environ))
    return Program(argv, os.getcwd(), {WATCHES_LOOP: "1"} if is_plain else {}, auto=True)


def run(program: Program) -> Rehearsal:
    """Rehearse the program in a temporary fleet, and leave nothing of it. Raises `DemoError` or `Refused`."""
    with Progress(sys.stderr) as progress:
        progress.at(2, "starting a temporary fleet on this machine")
        try:
            nodes, notes = divide(find_gpus()), []
        except Refused as error:
            nodes, notes = divide([]), [f"the GPUs were not used: {error.text.rpartition('. ')[0]}"]
        gate = Gate(who="demo", reason="gridctl demo", yes=True)
        request = RehearsalRequest(nodes=list(nodes), program=program, steps=STEPS_MIN, demo=True, gate=gate)
        with local_controller(nodes, program) as client:
            found = client.request(routes.REHEARSAL_START, request)
            while found.state == "running":
                for position, trial in enumerate(found.trials):
                    if trial.state == "running":
                        progress.at(10 + 25 * position, f"{trial.name}: {trial.text}")
                time.sleep(_POLL_S)
                found = client.get("rehearsal", found.id, Rehearsal)
    return replace(found, notes=[*notes, *found.notes])


def answer(rehearsal: Rehearsal) -> tuple[bool | None, list[tuple[str, str]]]:
    """Return whether the runs are bit-identical (None: unknown), and labelled lines, the answer first."""
    failed = next((trial for trial in rehearsal.trials if trial.state == "failed"), None)
    details = failed.text if failed else rehearsal.text
    different = next((t for t in rehearsal.trials if t.identity == "no" and t.name != "repeat"), None)
    output, reasons = details.splitlines()[1:], " ".join([details, *(t.text for t in rehearsal.trials)])
    advice = [*rehearsal.settings, *(text for key, text in _ADVICE.items() if key in reasons)]
    if rehearsal.state == "passed":
        identical, text = True, "bit-identical: a swap and a kill changed no loss and no final state"
        advice = ["start it with `gridctl launch` in place of torchrun (docs/train/launch.md)"]
        if rehearsal.watches_loop:
            advice = ["start it with `gridctl launch --protect checkpoint` (docs/train/plain-loop.md)"]
    elif different:
        identical, text = False, f"NOT identical: {different.name}: {different.text}"
        advice = ["find the state that did not move; a note below may name it (docs/train/own-loop.md)"]
    elif NO_STEP in details:
        identical, text = None, "unknown: no rank can move, because the script takes no step in a Session"
        advice = list(_WITHOUT_SESSION)
    else:
        identical, text = None, f"unknown: {rehearsal.text}"
        advice = advice or ["check that the script trains under torchrun on two ranks, and run this again"]
    lines = [("result", text), *(("output", line) for line in output), *(("next", line) for line in advice)]
    if rehearsal.combinations:  # else it has not trained
        lines += [fact for fact in rehearsal.summary() if fact[0] in ("job", "ran on")]
    return identical, [*lines, *(("note", note) for note in rehearsal.notes)]
