"""What repeated steps have shown after a run's end, as after a restart."""

import msgspec
from msgspec.structs import replace

from gridagent.wire.proof import DIFFERS, NOT_CHECKED
from gridctl.model.plans import Plan
from gridctl.model.records import Note
from gridctl.model.runs import Run
from gridctl.runbook.engine.repeats import Repeats

NOTHING_COMPARED = Repeats(verdict=NOT_CHECKED, text="not checked: no repeated step has been compared")
OF_OTHER_SIZE = Repeats(verdict=NOT_CHECKED, text="not checked: at another size each rank has other batches")


class RepeatRecords:
    """The verdicts that notes have added to runs."""

    def __init__(self) -> None:
        self.verdicts: dict[str, Repeats] = {}  #: by run

    def take_note(self, note: Note) -> None:
        """Fold in a note, which may have a verdict."""
        if note.repeats and note.run:
            self.verdicts[note.run] = msgspec.convert(note.repeats, Repeats)

    def with_verdict(self, run: Run, plan: Plan) -> Run:
        """Return a run with its verdict. Every recovery and restart that is done has one."""
        if run.repeats or run.state != "done" or not is_compared_later(plan):
            return run
        found = self.verdicts.get(run.id, NOTHING_COMPARED)
        run = replace(run, repeats=found.verdict, repeats_text=found.text, repeats_step=found.first_step)
        if found.verdict != DIFFERS:
            return run
        return replace(run, identity=run.identity and "no", differs=[found.text, *run.differs])


def is_compared_later(plan: Plan) -> bool:
    """Return whether the job computes steps again that the plan's own watch does not compare."""
    repeats_aborted_step = plan.standing and plan.has_cutover and not plan.uses_snapshot
    return plan.traits.restarts or plan.repeats_steps or repeats_aborted_step
