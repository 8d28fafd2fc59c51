"""Tell a mistake in the script's text, which no second attempt can cure. Pure."""

import re

from gridagent.wire.levels import LIVE
from gridagent.wire.runner import RunnerStatus
from gridctl.detect.job.observation import JobObservation

#: Nothing that gridagent does before the first step makes a script raise these.
TYPOS = ("SyntaxError", "IndentationError", "TabError", "NameError", "ModuleNotFoundError")
#: These may be gridagent's doing, once the script has gridagent's process groups.
_MISTAKES = ("AttributeError", "TypeError", "KeyError", "ImportError", "UnboundLocalError")
#: That of argparse, click and their like, for an option that is misspelt.
_EXIT_USAGE = 2
_LIBRARY = re.compile(r"/(site|dist)-packages/")
#: Ranks that have started together meet the same line within this time.
WAIT_S = 10.0


def ranks_with_typo(observed: JobObservation) -> int:
    """Return how many ranks have the same typo in their first attempt; 0 if one has ended in another way."""
    launch = observed.launch
    if launch is None or launch.attempt or launch.checkpoint_unix_s or launch.framework_step:
        return 0
    if any(rank.step for rank in observed.ranks) or any(r.of.activity.trained_unix_s for r in launch.runners):
        return 0
    typos = [_typo(runner.of) for runner in launch.holders.values() if runner.of.state != "running"]
    return len(typos) if all(typos) and len(set(typos)) == 1 else 0


def _typo(runner: RunnerStatus) -> str:
    """Return what tells one typo from another; "" if the rank has not failed over one."""
    failure = runner.failure
    if failure is None or failure.storage or failure.is_through_agent or not failure.lines:
        return ""
    error = failure.lines[0].partition(":")[0]
    if failure.status == _EXIT_USAGE and ": error: " in failure.lines[0]:
        return failure.lines[0]
    is_live = runner.level is not None and runner.level.report.loaded == LIVE
    may_be_ours = is_live and runner.activity.collectives > 0
    is_mistake = error in TYPOS or (error in _MISTAKES and not may_be_ours)
    return f"{error} at {failure.where}" if is_mistake and not _LIBRARY.search(failure.where) else ""
