"""Rehearsals. Journal records hold one as "rehearsal": an `audit` at its start and end, `note`s between."""

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec.structs import replace

from gridagent.wire.rehearsal import Program, SlotCost, is_rehearsal
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display.units import amount, size
from gridctl.model.fleet import Node
from gridctl.model.plans import DryCall, Gate

#: What is typed to confirm a rehearsal.
CONFIRMATION = "rehearse"
NODES_MIN = 3
#: The default covers all tries of a proof, at any size of the state.
STEPS, STEPS_MIN, STEPS_MAX = 75, 40, 2000
DEADLINE_S, DEADLINE_S_MAX = 1800.0, 86_400.0
#: Trial -> what it does, in the order in which they run.
TRIALS = {
    "baseline": "train undisturbed",
    "repeat": "train undisturbed again",
    "swap": "move a node's ranks to the spare node",
    "aborted-swap": "prepare that swap and abort it",
    "kill": "kill a node's ranks and recover them",
    "restore": "take a checkpoint, kill all ranks and restore it",
}
#: Those of `gridctl demo -- COMMAND`. It repeats the undisturbed run only to explain a difference.
DEMO_TRIALS = ("baseline", "swap", "kill", "repeat")
#: Parts of a rehearsal's texts, by which the demo chooses its advice.
ENDED_EARLY, NO_ATTEMPTS = "but ended after", "its steps do not run in session.attempt()"
OUT_OF_STEPS, NOT_DETERMINISTIC = "the job may have run out of steps", "the job is not deterministic"


class RehearsalRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/rehearsal/preview and /v1/rehearsal/start"""

    nodes: list[str]  #: the last one has the spares
    program: Program = Program()
    ranks_per_node: Annotated[int, msgspec.Meta(ge=0, le=64)] = 0  #: 0: one for each GPU
    steps: Annotated[int, msgspec.Meta(ge=STEPS_MIN, le=STEPS_MAX)] = STEPS
    deadline_s: Annotated[float, msgspec.Meta(gt=0, le=DEADLINE_S_MAX)] = DEADLINE_S
    demo: bool = (
        False  #: run `DEMO_TRIALS`, each in a new copy of the program's folder; only in a demo's fleet
    )
    gate: Gate | None = None


class Combination(msgspec.Struct, frozen=True):
    """What a rehearsal vouches for. Without a GPU only `torch` is set; otherwise "" means unknown."""

    gpu_model: str = ""
    driver: str = ""
    torch: str = ""
    nccl: str = ""

    @classmethod
    def from_facts(cls, facts: Mapping[str, str], driver: str) -> "Combination":
        """Return the combination of a session with these facts, on a node with this driver."""
        if facts.get("device") == "cpu" or not facts.get("gpu"):
            return cls(torch=facts.get("torch", ""))
        nccl = "" if facts.get("backend") == "gloo" else facts.get("nccl", "")
        return cls(facts["gpu"], driver, facts.get("torch", ""), nccl)

    def __str__(self) -> str:
        driver, torch, nccl = (version or "unknown" for version in (self.driver, self.torch, self.nccl))
        if not self.gpu_model:
            return f"CPU, torch {torch}"
        return f"{self.gpu_model}, driver {driver}, torch {torch}, NCCL {nccl}"


class TrialResult(msgspec.Struct, frozen=True, kw_only=True):
    """One run of the job, compared with the baseline."""

    name: str
    state: str = "planned"  #: planned, running, done, failed, skipped
    losses: str = "unknown"  #: identical, different or unknown; none: a plain loop has none
    digests: str = "unknown"  #: likewise, of the final state
    identity: str = "unknown"  #: yes if both are identical, no if one is different
    text: str = ""
    pause_s: float | None = None  #: how much longer the disturbed step took on the ranks that stayed
    predicted_pause_s: float | None = None
    state_bytes: int | None = None  #: moved during the pause
    bytes_per_s: float | None = None
    runs: list[str] = []


class AssumptionResult(msgspec.Struct, frozen=True, kw_only=True):
    """Whether this machine's CUDA and NCCL behave as the simulation does."""

    name: str
    text: str
    is_needed: bool  #: else handovers are safe either way
    state: str  #: holds, differs or hung
    found: str = ""

    @property
    def line(self) -> str:
        return f"{self.state}: {self.text}" + (f" ({self.found})" if self.found else "")


def slot_line(cost: SlotCost) -> str:
    """Say what a slot has cost on a device, and whether it was right."""
    if cost.state == "unmeasured":
        return f"{cost.device}: not measured: {cost.text}"
    parts = [
        "identical to the state" if cost.state == "exact" else f"differs from the state in {cost.text}",
        f"{size(cost.state_bytes)} hold training up for {amount(cost.cost_s * 1e3)} ms",
        f"a step takes {amount(cost.step_with_slot_s * 1e3)} ms with a slot,"
        f" and {amount(cost.step_s * 1e3)} ms without",
    ]
    if cost.is_pinned is False:
        parts.append("the host waits, because the memory cannot be pinned")
    elif cost.is_pinned and cost.host_waits:
        parts.append("the host waits, because the driver cannot order all streams")
    return f"{cost.device}: {'; '.join(parts)}"


class Rehearsal(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/rehearsal/ID"""

    id: str
    state: str  #: planned, running; final: passed, failed, inconclusive, stopped
    nodes: list[str]
    ranks_per_node: int
    steps: int
    deadline_s: float
    script: str = ""  #: without its arguments, which may be secret; "": the built-in job
    watches_loop: bool = False  #: a plain loop gets a session
    local: str = ""  #: the machine, if all nodes were processes on it
    text: str = ""
    who: str = ""
    reason: str = ""
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    combinations: list[Combination] = []  #: of the ranks; one, unless the nodes differ
    facts: dict[str, str] = {}  #: of rank 0
    trials: list[TrialResult] = []
    settings: list[str] = []  #: what is missing for a reproducible job
    notes: list[str] = []
    assumptions: list[AssumptionResult] = []  #: checked only by --local, on GPUs
    slots: list[SlotCost] = []  #: measured only by --local

    def with_slots(self, costs: list[SlotCost]) -> "Rehearsal":
        """Return it with these results. It has not passed if a slot differs from the state."""
        wrong = next((one for one in costs if one.state == "differs"), None)
        if wrong is None or self.state not in ("passed", "inconclusive"):
            return replace(self, slots=costs)
        text = f"a slot on {wrong.device} differs from the state in {wrong.text}"
        return replace(self, slots=costs, state="failed", text=text)

    def with_assumptions(self, results: list[AssumptionResult]) -> "Rehearsal":
        """Return it with these results. It has not passed if handovers need one that does not hold."""
        broken = next((one for one in results if one.is_needed and one.state != "holds"), None)
        if broken is None or self.state not in ("passed", "inconclusive"):
            return replace(self, assumptions=results)
        text = f"an assumption about CUDA or NCCL does not hold: {broken.text}"
        return replace(self, assumptions=results, state="failed", text=text)

    @property
    def world_size(self) -> int:
        return self.ranks_per_node * (len(self.nodes) - 1)

    @property
    def place(self) -> str:
        return f"{self.local} (local)" if self.local else compress(self.nodes)

    def summary(self) -> list[tuple[str, str]]:
        """Return the labelled lines that the CLI and the console show above the trials."""
        on_cpus = self.state == "passed" and not any(one.gpu_model for one in self.combinations)
        lines = [
            ("rehearsal", self.id),
            ("state", self.state + (", on CPUs only" if on_cpus else "")),
            ("why", self.text),
            ("who", self.who and f"{self.who}: {self.reason}"),
            ("nodes", self.place if self.local else f"{compress(self.nodes[:-1])}; spare: {self.nodes[-1]}"),
            ("job", f"{self.script or 'built-in'}, {self.world_size} ranks, {self.steps} steps a trial"),
            *(("ran on", str(combination)) for combination in self.combinations),
            ("backend", self.facts.get("backend", "")),
            *(("assumption", one.line) for one in self.assumptions),
            *(("slot", slot_line(one)) for one in self.slots),
            *(("note", note) for note in self.notes),
            *(("to be reproducible", setting) for setting in self.settings),
        ]
        return [(label, text) for label, text in lines if text]


class Preview(msgspec.Struct, frozen=True):
    """What a request would do. The calls of the runbooks are planned only once the job runs."""

    rehearsal: Rehearsal
    calls: list[DryCall] = []


def without_rehearsals(nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes without the processes of rehearsals, which are killed and kept waiting on purpose."""
    found = []
    for node in nodes:
        if (status := node.status) is None or not (status.rehearsal or node.missed):
            found.append(node)
            continue
        ranks = [rank for rank in status.ranks if not is_rehearsal(rank.job)]
        spares = [spare for spare in status.spares if not is_rehearsal(spare.seat.slot_of)]
        missed = [rank for rank in node.missed if not is_rehearsal(rank.job)]
        found.append(replace(node, status=replace(status, ranks=ranks, spares=spares), missed=missed))
    return found
