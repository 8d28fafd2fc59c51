"""What repeated steps have shown after a run's end, as after a restart."""

import msgspec
from msgspec.structs import replace

from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE, NOT_CHECKED
from gridctl.model.plans import Plan
from gridctl.model.records import Note
from gridctl.model.runs import PARTLY, Run
from gridctl.runbook.engine.repeats import Repeats

NOTHING_COMPARED = Repeats(verdict=NOT_CHECKED, text="not checked: no repeated step has been compared")
OF_OTHER_SIZE = Repeats(verdict=NOT_CHECKED, text="not checked: at another size each rank has other batches")


class RepeatRecords:
    """The verdicts, and the doubts, that notes have added to runs."""

    def __init__(self) -> None:
        self.verdicts: dict[str, Repeats] = {}  #: by run
        self.under_way: dict[str, Repeats] = {}  #: by run: what its steps have shown so far; not journaled
        self._doubts: dict[str, list[str]] = {}  #: by run

    def take_note(self, note: Note) -> None:
        """Fold in a note, which may have a verdict or a doubt."""
        if note.repeats and note.run:
            self.verdicts[note.run] = msgspec.convert(note.repeats, Repeats)
        if note.doubt and note.run:
            self._doubts.setdefault(note.run, []).append(note.doubt)

    def with_verdict(self, run: Run, plan: Plan) -> Run:
        """Return a run with its verdict. Every recovery and restart that is done has one."""
        if run.state == "done":
            if found := self.verdicts.get(run.id) or self.under_way.get(run.id):
                run = _with_repeats(run, found)
            elif is_compared_later(plan) and not run.repeats:
                run = _with_repeats(run, NOTHING_COMPARED)
        return _with_doubts(run, self._doubts[run.id]) if run.id in self._doubts else run


def is_compared_later(plan: Plan) -> bool:
    """Return whether the job computes steps again that the plan's own watch does not compare."""
    # Only stored plans continue a stalled job without going back.
    repeats_aborted_step = plan.standing and plan.has_cutover and not plan.uses_snapshot
    return plan.traits.restarts or plan.repeats_steps or repeats_aborted_step


def without_proof(found: Repeats, doubts: list[str]) -> Repeats:
    """Equal losses prove nothing about a state that is known to be in doubt: it may matter only later."""
    if not doubts or found.verdict not in (IDENTICAL, PARTLY):
        return found
    text = f"not checked: the repeated steps were equal, but the state is in doubt: {doubts[0]}"
    return replace(found, verdict=NOT_CHECKED, text=text)


def _with_repeats(run: Run, found: Repeats) -> Run:
    watched = run.repeats_text
    run = replace(
        run,
        repeats=found.verdict,
        repeats_text=found.text,
        repeats_step=found.first_step,
        is_comparing=found.is_open,
        unverified=[found.text if text == watched else text for text in run.unverified],
    )
    if found.verdict == NOISE and watched and run.identity == "yes":
        return replace(run, identity="unverified", noise="measured", unverified=[found.text])
    if found.verdict != DIFFERS:
        return run
    return replace(run, identity=run.identity and "no", differs=[*dict.fromkeys([found.text, *run.differs])])


def _with_doubts(run: Run, doubts: list[str]) -> Run:
    found = without_proof(Repeats(verdict=run.repeats, text=run.repeats_text), doubts)
    run = replace(run, repeats=found.verdict, repeats_text=found.text)
    if run.identity in ("", "no"):
        return run
    return replace(run, identity="unverified", noise="", unverified=[*doubts, *run.unverified])
