"""Keep a job's progress in its folder, and tell its faults in its log. Only for the leader's thread."""

import contextlib
import dataclasses
from typing import NamedTuple

from msgspec.structs import replace

from gridagent.inject.framework_saves import saves
from gridagent.wire.levels import RESTART
from gridctl.common import job_progress
from gridctl.common.job_folder import JobFolder
from gridctl.common.job_progress import FAULT, JobProgress, Line
from gridctl.launch import progress
from gridctl.launch.jobs import has_checkpoint
from gridctl.launch.own_controller import OwnController
from gridctl.launch.ports import Ports
from gridctl.launch.records import JobRecord, start_file
from gridctl.model.recovery.remarks import Remarks
from gridctl.notify.digest import after_end, with_silences_cut_short

_CALM_S, _TROUBLED_S = 5.0, 1.0
#: Within so many steps of a start, all ranks have reported their level, on which `gridctl jobs stop` relies.
_FIRST_STEPS = 50
#: Nodes with a log of their own repeat the leader's lines, and find so many of them in its heartbeat.
_NEWS_MAX = 4


class LastSave(NamedTuple):
    """The fields of an `Ending` that tell of a stopped job's save. Both are empty if that is unknown."""

    saved_step: int = 0
    unsaved: str = ""


class Reporter:
    """`controller` is None if the job has none of its own. Only its line is then kept."""

    def __init__(
        self, job: JobFolder, start: int, line: Line, controller: OwnController | None, ports: Ports
    ) -> None:
        self._ports = ports
        self.news: list[str] = []
        self._job = job
        self._start = start
        self._line = line
        self._controller = controller
        self._progress = JobProgress()
        self._announcer: progress.FaultAnnouncer | None = None
        self._created_unix_s = 0.0
        self._first_step = 0
        self._looked_s = float("-inf")

    @property
    def last_fault(self) -> str:
        """What has failed last in this start; "" if nothing has."""
        for mark in reversed(self._progress.marks):
            if mark.kind == job_progress.CONTINUED:
                break
            if mark.kind == FAULT:
                return mark.text
        return ""

    @property
    def remarks(self) -> Remarks:
        """What is known against the job's result, also from its earlier starts."""
        return Remarks(doubts=self._progress.doubts, diverged=self._progress.diverged)

    @property
    def has_open_fault(self) -> bool:
        """Whether the job's log names a fault, and not yet its end."""
        return any(mark.key and not mark.result for mark in self._progress.marks[-3:])

    @property
    def saves_at_stop(self) -> bool:
        """Whether the ranks have reported a level at which SIGTERM makes them write a checkpoint."""
        return self._progress.level not in ("", RESTART)

    def last_save(self, *, expected_save: bool) -> LastSave:
        """Say whether a job that has stopped has a checkpoint of its last step.

        Args:
            expected_save: a person has stopped it, who was not warned that this saves nothing.
        """
        if expected_save and self._progress.level == RESTART:
            return LastSave(unsaved="it was NOT SAVED: at the level restart, only the script itself saves")
        step = self._progress.steps_done
        if not (self._controller and step and self._progress.is_of_session):
            return LastSave()
        saved = self._controller.saved_step(self._job.name)
        if saved is None or (not saved and has_checkpoint(self._job)):  # no agent was up yet to list it
            return LastSave()
        if saved >= step:
            return LastSave(saved_step=saved)
        newest = f"gridctl's newest checkpoint is of step {saved}" if saved else "gridctl has no checkpoint"
        return LastSave(unsaved=f"it COULD NOT SAVE step {step}: {newest}")

    def keep(self, remarks: Remarks) -> None:
        """Keep what a site's controller has told the runners at the job's end. Raises nothing."""
        self._progress = replace(self._progress, doubts=remarks.doubts, diverged=remarks.diverged)
        with contextlib.suppress(OSError):
            self._job.files.overwrite(self._job.progress_file, self._progress)

    def tend(self, *, has_failure: bool) -> None:
        """Report, if that is due. Raises nothing."""
        step = self._progress.step or 0
        may_rise = self._progress.level == RESTART and 0 < step < self._first_step + _FIRST_STEPS
        is_calm = self._progress.state in ("training", "finished") and not may_rise
        is_troubled = has_failure or self.has_open_fault or not is_calm
        if self._ports.clock.monotonic_s() - self._looked_s >= (_TROUBLED_S if is_troubled else _CALM_S):
            self.report(is_last=False)

    def report(self, *, is_last: bool, was_stopped: bool = False) -> None:
        """Raises nothing: a full disk must not keep a fault from the log."""
        self._looked_s = self._ports.clock.monotonic_s()
        with contextlib.suppress(OSError):
            announcer = self._announcer or self._begin()
            if self._controller and (look := self._controller.look(self._job.name, self._created_unix_s)):
                if was_stopped:
                    digest = after_end(with_silences_cut_short(look.digest, self._job.name))
                    look = dataclasses.replace(look, digest=digest)
                advanced = progress.advanced(self._progress, look)
                has_callback = is_last and not advanced.has_session  # no runner is left to name its step
                if has_callback and (step := saves.last_step(str(self._job.saves))):
                    advanced = replace(advanced, step=step, has_session=False)
                remarks = [] if is_last else progress.remark_lines(self._progress, advanced)
                self._progress, lines = announcer.take(advanced, look, is_last=is_last)
                if lines := [*lines, *remarks]:
                    self._ports.say(*lines)
                    self.news = [*self.news, *lines][-_NEWS_MAX:]
                self._job.files.overwrite(self._job.progress_file, self._progress)

    def _begin(self) -> progress.FaultAnnouncer:
        record = self._job.files.read(self._job.record_file, JobRecord)
        self._created_unix_s = record.created_unix_s if record else 0.0
        self._progress = progress.begun(
            job_progress.read(self._job), self._start, self._line, self._ports.clock.unix_s()
        )
        self._first_step = self._progress.step or 0
        age_s = self._job.files.age_s(start_file(self._job, self._start), self._job.terms)
        self._announcer = progress.FaultAnnouncer(self._ports.clock.unix_s() - age_s)
        with contextlib.suppress(OSError):
            self._job.files.overwrite(self._job.progress_file, self._progress)
        return self._announcer
