"""Fold the journal into what is proved for each job, and into the suspicions that proofs have raised."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from gridagent.wire.proof import IDENTICAL, NOT_CHECKED
from gridctl.model.display.live import Saved
from gridctl.model.fleet import Job
from gridctl.model.plans import Plan
from gridctl.model.records import Note, given
from gridctl.model.recovery.proofs import VERDICTS, Proved, RankProof
from gridctl.model.runs import Run
from gridctl.runbook.engine.progress import RunProgress
from gridctl.runbook.engine.proofs import run_proofs

#: The codes with which a run ends if a warm spare shows that the job cannot move.
_CANNOT_MOVE = ("not-possible", "op-failed")
#: A lost link or a dying spare says nothing about the job, unless it happens this often in a row.
BREAKS_MAX = 3


class Suspicion(NamedTuple):
    """A proof in which two processes have outvoted the third."""

    job: str
    proof: RankProof
    t_unix_s: float
    good: Saved | None  #: the newest checkpoint from before the rank's last clean proof on this node


class ProofRecords:
    """`saved` has each job's newest checkpoint, as of the record that is folded in."""

    def __init__(self, saved: Mapping[str, Saved]) -> None:
        self.suspicions: dict[str, Suspicion] = {}  #: by run, until they have a conclusion
        self.tested_unix_s: dict[tuple[str, int, str], float] = {}  #: by job, rank and node
        self._saved = saved
        self._newest: dict[str, RankProof] = {}  #: by job
        self._whole: dict[str, RankProof] = {}  #: by job: of the newest `gridctl prove`
        self._breaks: dict[str, int] = {}  #: by job: how many of those have broken off in a row
        self._good: dict[tuple[str, int, str], Saved] = {}
        self._saved_before: dict[str, Saved] = {}  #: by run
        self._conclusions: dict[str, str] = {}  #: by run

    def take_begun(self, run: str, job: str) -> None:
        """Fold in the start of a run's shadow steps."""
        if saved := self._saved.get(job):
            self._saved_before[run] = saved

    def take_ended(self, run: str, plan: Plan, progress: RunProgress, t_unix_s: float) -> None:
        """Fold in a run that has ended."""
        proofs, saved = run_proofs(plan, progress.steps), self._saved_before.pop(run, None)
        if plan.traits.borrows and not proofs and progress.code in _CANNOT_MOVE:
            move = plan.moves[0]
            structure = plan.relied_on[f"structure of rank {move.rank}"]
            about: dict[str, Any] = {"node": move.origin, "spare": move.target.node, "structure": structure}
            proofs = [RankProof(rank=move.rank, verdict=NOT_CHECKED, text=progress.text, **about)]
        elif progress.code == "aborted":  # it gave way, or a person ended it
            proofs = [proof for proof in proofs if proof.verdict != NOT_CHECKED]
        for proof in sorted(proofs, key=lambda proof: -VERDICTS.index(proof.verdict)):  # the worst counts
            where = plan.job, proof.rank, proof.node
            self.tested_unix_s[where] = t_unix_s
            if proof.outvoted:
                self.suspicions[run] = Suspicion(plan.job, proof, t_unix_s, self._good.get(where))
            self._newest[plan.job] = proof
            if plan.traits.borrows and not proof.outvoted:
                self._whole[plan.job] = proof
                self._breaks[plan.job] = self._breaks.get(plan.job, 0) + 1 if proof.broke_off else 0
            if proof.verdict == IDENTICAL and saved and saved.step <= proof.first_step + proof.steps:
                self._good[where] = saved

    def take_note(self, note: Note) -> None:
        """Fold in a note, which may be a suspicion's conclusion."""
        if note.concludes and note.run and (suspicion := self.suspicions.pop(note.run, None)):
            self._conclusions[note.run] = given(note.text)
            if not note.accused and self._newest[suspicion.job] is suspicion.proof:
                self._newest[suspicion.job] = replace(suspicion.proof, outvoted="")

    def with_conclusion(self, run: Run) -> Run:
        """Return a run with what has followed from its proof."""
        if run.id not in self.suspicions and run.id not in self._conclusions:
            return run
        return replace(
            run, awaits_control=run.id in self.suspicions, conclusion=self._conclusions.get(run.id, "")
        )

    def newest(self, job: Job) -> RankProof | None:
        """Return the job's newest proof, unless the job has changed since."""
        return _if_current(self._newest.get(job.name), job)

    def is_tried(self, job: Job) -> bool:
        """Return whether `gridctl prove` has come to a result for the job as it is now."""
        whole = _if_current(self._whole.get(job.name), job)
        return whole is not None and (not whole.broke_off or self._breaks[job.name] >= BREAKS_MAX)

    def proved(self, job: Job) -> Proved | None:
        """Return what is proved; None for a job that has no shadow steps."""
        if not any(rank.protection.structure for rank in job.ranks):
            return None
        newest, whole = self.newest(job), _if_current(self._whole.get(job.name), job)
        if newest and not (
            newest.holds or newest.outvoted or (whole and whole.holds and newest.verdict == NOT_CHECKED)
        ):
            return Proved([], "; ".join([newest.line, *newest.unverified]))
        if whole and whole.holds:
            return Proved(whole.rungs, whole.obstacle)
        return Proved(["swap"] if newest and newest.holds else [], f"run `gridctl prove {job.name}`")


def _if_current(proof: RankProof | None, job: Job) -> RankProof | None:
    structures = {rank.protection.structure for rank in job.ranks if proof and rank.rank == proof.rank}
    return proof if proof and proof.structure in structures else None
