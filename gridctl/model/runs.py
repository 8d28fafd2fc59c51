"""Runs and incidents. Both are folds over the journal, whose records are in `gridctl.model.records`."""

from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridagent.wire.proof import IDENTICAL
from gridctl.model.health.actions import RECOVER
from gridctl.model.recovery.fixes import Fix
from gridctl.model.recovery.ladder import STACKS_RULE
from gridctl.model.recovery.proofs import RankProof
from gridctl.model.recovery.transfers import TransferOutcome

ENDS = ("done", "aborted", "rolled-back", "failed")
#: The verdict on repeated steps of which some were compared, and were equal.
PARTLY = "partly"


class StepRun(msgspec.Struct, frozen=True, kw_only=True):
    """The execution of one step."""

    name: str
    text: str
    state: str  #: planned, or a state of the journal's `step` records
    code: str = ""
    error: str = ""
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    values: list[Any] = []
    progress: str = ""  #: how far a running step has come, if it reports that


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/run/ID. A run that no controller drives at the moment is "interrupted"."""

    id: str
    plan: str
    incident: str
    node: str
    job: str
    who: str
    state: str
    code: str = ""
    text: str = ""
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    steps: list[StepRun] = []
    #: Whether later losses are bit-identical: yes, unverified or no. "" until a handover has committed.
    identity: str = ""
    verified: list[str] = []  #: compared between source and spare, and equal
    unverified: list[str] = []  #: could not be checked
    differs: list[str] = []  #: known to differ
    #: What shadow steps found: identical, noise, differs or not-checked. "": it has none, or none yet.
    proof: str = ""
    proofs: list[RankProof] = []  #: one for each rank
    #: What the steps that were computed twice have shown, as in `proof` or `PARTLY`. "": there were none.
    repeats: str = ""
    repeats_text: str = ""
    repeats_step: int = -1  #: the first of them
    is_comparing: bool = False  #: the job has yet to repeat some of them
    #: Set if `identity` is unverified for the job's own noise alone: "measured", or only "expected".
    noise: str = ""
    awaits_control: bool = (
        False  #: two spares contradict the rank; another rank is tested before it is accused
    )
    conclusion: str = ""  #: who computes wrongly, if that was decided
    transfer: TransferOutcome | None = None  #: once ranks have moved, or a standby is hot
    targets: list[str] = []  #: the nodes that its plan moves ranks to, or puts standbys on
    replanning: bool = False  #: its spare failed attestation, and the controller is looking for another
    next_run: str = ""  #: the run that then tries the next spare
    grows: bool = False  #: the job gets ranks back, and none leaves `node`
    gives_way: bool = False  #: it only protects a job, and is aborted when another run needs its nodes

    @property
    def assurance(self) -> str:
        """Return `identity` in words that tell a proof from an expectation."""
        if self.identity == "unverified" and self.noise:
            steps = "steps" if self.noise == "measured" else "steps expected"
            return f"state moved exactly, {steps} within the job's own noise"
        if self.identity != "yes":
            return "NO" if self.identity == "no" else self.identity
        if self.proof == IDENTICAL:
            return f"proved for {plural(min(proof.steps for proof in self.proofs), 'step')}"
        if self.repeats in (IDENTICAL, PARTLY):
            return self.repeats_text
        return "expected, not proved by shadow steps"

    def proof_facts(self) -> list[tuple[str, str]]:
        """Return labels and texts about its shadow steps and its repeated steps."""
        facts = [("conclusion", self.conclusion), ("repeated steps", self.repeats_text)]
        for proof in self.proofs:
            facts += [("shadow steps", proof.line), ("proved", ", ".join(proof.rungs))]
            facts += [("not proved", proof.obstacle)]
            facts += [("unverified", text) for text in proof.unverified if text not in self.unverified]
        return [fact for fact in facts if fact[1]]


class TimelineEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One entry of a timeline."""

    t_unix_s: float
    kind: str
    what: str
    seq: int = 0
    topic: str = ""  #: what its record reports, such as operator-needed (`model/topics.py`)


class Incident(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/incident/ID"""

    id: str
    kind: str
    state: str  #: open or closed
    title: str
    node: str
    job: str = ""
    opened_unix_s: float = 0.0
    closed_unix_s: float = 0.0
    acked_by: str = ""  #: who last acknowledged it since it was opened
    assigned_to: str = ""
    reopened_by: str = ""  #: if set, only an operator or a completed run closes it again
    verdict: str = ""  #: an operator's verdict: true_fault, false_alarm or unknown; "": none yet
    merged_into: str = ""  #: the incident into which an operator merged this one
    merged: list[str] = []  #: incidents that were merged into this one
    part_of: str = ""  #: the incident of the cause that this one shares with other nodes
    members: list[str] = []  #: of a shared cause: the incidents that are part of it
    nodes: list[str] = []  #: of a shared cause: the nodes of those incidents
    like: str = ""  #: an open incident of the same kind that began just before this one
    page_unix_s: float = 0.0  #: until then, those who were notified of `like` are not notified of this one
    notes: list[dict[str, Any]] = []  #: operators' notes, oldest first: t_unix_s, who, reason (the text)
    links: list[dict[str, Any]] = []  #: likewise; value is the address
    findings: list[dict[str, Any]] = []
    decision: dict[str, Any] = {}
    choice: dict[str, Any] = {}  #: the latest assessment of its node, with the cost of each alternative
    plans: list[str] = []
    runs: list[str] = []
    evidence: list[dict[str, Any]] = []  #: the newest audit record of each collection, oldest first
    timeline: list[TimelineEntry] = []
    tenant: str = ""  #: when it was opened: its job's, or without a job its node's
    lacks: list[str] = []  #: of a lost protection: what the job lacks
    fix: Fix | None = None  #: what to do while it is open or its node awaits repair; never journaled

    @property
    def stacks(self) -> list[str]:
        """Where the processes of a hung job were, the odd ones first."""
        taken = (found for found in self.findings if found.get("rule") == STACKS_RULE)
        return [str(line) for found in taken for line in found.get("why", [])]

    @property
    def is_of_stall(self) -> bool:
        """Whether `fix` is about a stalled job, so that the assessment of the node says nothing more."""
        return self.fix is not None and any(found.get("action") == RECOVER for found in self.findings)


class IncidentAction(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/incident/ID/VERB: an operator's action on an incident (`control/incidents/actions.py`)."""

    who: str
    reason: str  #: the reason, or a note's text
    value: str = ""  #: link: the address; assign: the assignee; close: the verdict; merge: the target
