"""The words that `--resume-args` adds to each later start of a script."""

import os
import time
from collections.abc import Sequence

from gridagent.common.notice import print_notice
from gridagent.launcher.runner.options import PLACEHOLDER
from gridagent.launcher.site.gridagent_levels import SAVES_FOLDER, script_checkpoints
from gridagent.launcher.site.gridagent_levels.start_up_times import is_later_start


class ResumeArgs:
    """All runners of a job look at the same files while no rank runs, and so choose the same checkpoint.

    Args:
        words: Those of the option.
        folder: The value of `--checkpoint-dir`, or "".
    """

    def __init__(self, words: Sequence[str], folder: str) -> None:
        self._words = words
        self._folder = folder
        self._began_ns = time.time_ns()

    def for_start(self, argv: Sequence[str]) -> list[str]:
        """Return the words for the process that starts now; none while the job has no complete checkpoint."""
        if not (self._words and is_later_start()):
            return []
        since_ns = script_checkpoints.job_began_ns() or self._began_ns
        if self._folder:
            found = script_checkpoints.written_since([os.path.abspath(self._folder)], since_ns)
        else:
            found = script_checkpoints.of_job(os.environ.get(SAVES_FOLDER, ""), argv, since_ns)
        chosen = script_checkpoints.newest_complete(found)
        if os.environ.get("RANK", "0") == "0":
            print_notice(_choice_text(found, chosen))
        return [word.replace(PLACEHOLDER, chosen.path) for word in self._words] if chosen else []


def _choice_text(
    found: Sequence[script_checkpoints.Checkpoint], chosen: script_checkpoints.Checkpoint | None
) -> str:
    text = "the script has no complete checkpoint, so it starts without --resume-args"
    if chosen:
        text = f"the script is told to resume from {os.path.relpath(chosen.path)}"
    if found and found[0] != chosen:
        text += f"; {os.path.relpath(found[0].path)} is passed over, since it is not complete"
    return text
