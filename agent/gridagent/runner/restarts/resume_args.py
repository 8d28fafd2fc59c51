"""The words that `--resume-args` adds to each later start of a script."""

import os
import time
from collections.abc import Sequence

from gridagent.common.notice import print_notice
from gridagent.inject.constants import SAVES_FOLDER
from gridagent.inject.files import script_checkpoints
from gridagent.inject.files.start_up_times import is_later_start
from gridagent.inject.resume import resume_choice
from gridagent.runner.options import PLACEHOLDER
from gridagent.wire.runner import Failure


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
        self._saves_folder = os.environ.get(SAVES_FOLDER, "")
        self._given: script_checkpoints.Checkpoint | None = None  #: to the last process

    def for_start(self, argv: Sequence[str]) -> list[str]:
        """Return the words for the process that starts now; none while the job has no complete checkpoint."""
        if not (self._words and is_later_start()):
            return []
        since_ns = script_checkpoints.job_began_ns() or self._began_ns
        if self._folder:
            found = script_checkpoints.written_since([os.path.abspath(self._folder)], since_ns)
        else:
            found = script_checkpoints.of_job(self._saves_folder, argv, since_ns)
        choice = resume_choice.choose(found, self._saves_folder)
        if os.environ.get("RANK", "0") == "0":
            print_notice(_choice_text(choice))
        chosen = self._given = choice.checkpoint
        return [word.replace(PLACEHOLDER, chosen.path) for word in self._words] if chosen else []

    def note_failure(self, how: Failure, *, has_trained: bool) -> None:
        """Note how the process has failed, so that a checkpoint which does not load is not given again."""
        is_own_error = how.kind in ("exception", "status") and not (how.storage or has_trained)
        if self._given and is_own_error and os.environ.get("RANK", "0") == "0":
            words = " ".join(self._words)
            print_notice(f"the script has failed before a step. Does it take `{words}`, from --resume-args?")
        if self._given and self._saves_folder and how.kind == "exception" and not how.storage:
            resume_choice.note_error(self._saves_folder, self._given)


def _choice_text(choice: resume_choice.CheckpointChoice) -> str:
    text = "the script has no complete checkpoint, so it starts without --resume-args"
    if choice.checkpoint:
        text = f"the script is told to resume from {os.path.relpath(choice.checkpoint.path)}"
    return "; ".join(filter(None, (text, choice.passed_over)))
