"""The data of the journal's records: a struct for each kind, and for the notes and audits that say more.

A field that is None is not stored. The journal sorts keys, so the order of fields does not matter.
`JournalState.write` stores a struct, and `parse` returns the struct of a stored record.
"""

from collections.abc import Mapping
from functools import cache, lru_cache
from typing import Any, ClassVar, Self, TypeVar

import msgspec
from msgspec import NODEFAULT, UNSET, UnsetType

from gridctl.model.cluster.drains import DRAIN_WAIT

BOUND, FORGOTTEN, CHANGED = "tpm-bound", "tpm-forgotten", "attestation-changed"
#: The verdict for one transfer, and what followed a run's refusal.
JUDGED, NEXT_SPARE = "attestation", "next-spare"

_Object = dict[str, Any]
_T = TypeVar("_T")


class RecordData(msgspec.Struct, kw_only=True):
    """What any record may have. A kind of a later release is read as this."""

    KIND: ClassVar[str] = ""

    incident: str | None = None
    t_unix_s: float | None = None  #: of the event, if that is not when it was journaled
    node: str | None = None
    job: str | None = None
    run: str | None = None
    state: str | None = None
    text: str | None = None
    code: str | None = None
    topic: str | None = None  #: what it reports, if a reader decides by that; read it with `topics.topic_of`
    who: str | None = None
    reason: str | None = None
    tenant: str | None = None
    key: list[Any] | None = None  #: identifies an event that is to be journaled only once
    exposes: list[_Object] | None = None  #: the `Exposure`s that it opens
    boot_id: str | None = None
    death: _Object | None = None  #: the `Death` of a rank of `job`
    job_end: _Object | None = None  #: how `job` has ended
    rehearsal: _Object | None = None  #: a `Rehearsal` as it stands
    #: Stored beside the fields: a struct given to `of`, details of one action, keys of later releases.
    rest: _Object = {}

    @classmethod
    def of(cls, carried: msgspec.Struct, /, **fields: Any) -> Self:
        """Return a record that also has the fields of another struct, such as a finding."""
        return cls.read(msgspec.to_builtins(carried) | fields)

    @classmethod
    def read(cls, data: Mapping[str, Any]) -> Self:
        """Return stored data as this struct, unchecked: an odd record must not stop a controller.

        A required field that is missing raises `AttributeError` only when it is used.
        """
        names = tuple(data)
        nulls = tuple(name for name in names if data[name] is None) if None in data.values() else ()
        known, others, missing = _sorted_keys(cls, names, nulls)
        fields = missing.copy()
        for name in known:
            fields[name] = data[name]
        found = cls(**fields)
        if others:
            found.rest = {name: data[name] for name in others}
        for name in missing:
            delattr(found, name)
        return found

    def happened_unix_s(self, journaled_unix_s: float) -> float:
        return journaled_unix_s if self.t_unix_s is None else self.t_unix_s

    def stored(self) -> _Object:
        """Return the data to store."""
        defaults, _ = _declared(type(self))
        fields = ((name, getattr(self, name, default)) for name, default in defaults.items())
        return {name: value for name, value in fields if value is not defaults[name]} | self.rest


@cache
def _declared(shape: type[RecordData]) -> tuple[_Object, frozenset[str]]:
    """Return the default of each stored field, and the fields that have none."""
    defaults = {field.name: field.default for field in msgspec.structs.fields(shape) if field.name != "rest"}
    return defaults, frozenset(name for name in defaults if defaults[name] is NODEFAULT)


@lru_cache(maxsize=1024)  # a controller starts by reading a year of records, with few sets of keys
def _sorted_keys(
    shape: type[RecordData], names: tuple[str, ...], nulls: tuple[str, ...]
) -> tuple[list[str], list[str], _Object]:
    """Return the keys that are fields, those for `rest`, and a placeholder for each missing field."""
    defaults, required = _declared(shape)
    known = [name for name in defaults if name in names and not (name in nulls and defaults[name] is None)]
    return known, [name for name in names if name not in known], dict.fromkeys(required.difference(known))


def given(field: _T | None) -> _T:
    """Return an optional field that this record must have. Raises `KeyError` if it is malformed."""
    if field is None:
        raise KeyError("a journal record lacks a field")
    return field


class IncidentRecord(RecordData, kw_only=True):
    """Opens, updates or closes an incident. An operator's has `who` and `reason`."""

    KIND = "incident"
    state: str  #: open or closed
    kind: str
    title: str
    verdict: str | None = None  #: true_fault, false_alarm or unknown
    merged_into: str | None = None
    member: str | None = None  #: an incident that joins this shared cause
    member_node: str | None = None
    like: str | None = None  #: an incident with which it may turn out to share a cause
    page_unix_s: float | None = None
    follows: str | None = None  #: the incident whose fault has caused this death of a job
    unhandled: str | None = None  #: why it is raised again for a person
    lacks: list[str] | None = None  #: the protections that `job` has lost; read it with `topics.lacks_of`


class Detection(RecordData, kw_only=True):
    """Carries an output of `gridctl.detect`, or a `Choice` of `gridctl.assess`."""

    type: str  #: finding, verdict; decision, suppressed, choice
    kind: str
    why: list[str]
    device: str | None = None
    pci: str | None = None
    rule: str | None = None
    severity: str | None = None
    action: str | None = None
    decision: str | None = None
    stalled: bool | None = None  #: the choice is about a stalled job


class FindingRecord(Detection):
    """A finding or a verdict."""

    KIND = "finding"


class DecisionRecord(Detection):
    """A decision, also a suppressed one, or a choice."""

    KIND = "decision"


class PlanRecord(RecordData, kw_only=True):
    """A plan that was made; not a preview."""

    KIND = "plan"
    plan: _Object  #: a `Plan`
    gpu_power_w: float | UnsetType | None = UNSET


class GateRecord(RecordData, kw_only=True):
    """Carries the `Gate` that has confirmed a plan."""

    KIND = "gate"
    plan: str
    run: str
    typed: str | None = None
    yes: bool | None = None


class RunRecord(RecordData, kw_only=True):
    """A run's new state."""

    KIND = "run"
    run: str
    state: str  #: running, turning-back, held (needs a person); final: done, aborted, rolled-back, failed
    plan: str | None = None
    end: str | None = None  #: where turning back leads
    attempt: int | None = None  #: of turning back


class StepRecord(RecordData, kw_only=True):
    """A step's new state."""

    KIND = "step"
    run: str
    step: str
    state: str  #: started, done, failed; undoing, undone, undo-failed
    index: int | None = None
    attempt: int | None = None
    values: list[Any] | None = None  #: the replies to its calls
    idle: list[int] | None = None  #: the indices of its calls that had no effect

    @property
    def pause_s(self) -> float | None:
        """The longest pause of the cutovers that it reports."""
        pauses_ms = [v["cut_ms"] for v in self.values or () if isinstance(v, dict) and "cut_ms" in v]
        return max(pauses_ms) / 1000 if pauses_ms else None


class LeaseRecord(RecordData, kw_only=True):
    """The lease under which a run acts."""

    KIND = "lease"
    fence: int
    granted: list[str]  #: by these nodes
    holder: str | None = None


class NoticeRecord(RecordData, kw_only=True):
    """Carries a `Notice`. Its `state` is sent, failed or given-up."""

    KIND = "notice"
    thread: str
    route: str
    receiver: str
    event: str


class CheckpointRecord(RecordData, kw_only=True):
    """A checkpoint's new `state`, as in `Saved`."""

    KIND = "checkpoint"
    path: str
    step: int
    sha256: str | None = None
    bytes: int | None = None
    why: str | None = None  #: of a trial's outcome
    magnitude: float | None = None  #: of its parameters, once verified
    taken_unix_s: float | None = None  #: once rejected


class ExposureRecord(RecordData, kw_only=True):
    """A node leaves for repair, or confirms that exposures have ended."""

    KIND = "exposure"
    state: str  #: open or closed
    gone: list[_Object] | None = None  #: what `node` has confirmed: holder, how, gone_unix_s


class FactsRecord(RecordData, kw_only=True):
    """A node's inventory, written on every change."""

    KIND = "facts"
    node: str
    rack: str | None = None
    node_class: str | None = None
    nvlink_domain: str | None = None
    cooling_zone: str | None = None
    driver: str | None = None
    gpu_model: str | None = None
    gpus: int | None = None
    serial: str | None = None
    version: str | None = None
    spare: bool | None = None
    spare_tenants: list[str] | None = None  #: whose its spares are; "" for one that any tenant may take
    jobs: dict[str, list[int]] | None = None  #: job -> its ranks
    job_tenants: dict[str, str] | None = None
    quorum_jobs: list[str] | None = None
    devices: dict[str, dict[str, str]] | None = None  #: device -> uuid, serial, pci, name


class Note(RecordData, kw_only=True):
    """Something that has happened, for a timeline or the log."""

    KIND = "note"
    ladder: _Object | None = None  #: a `LadderEvent` of `job`
    divergence: _Object | None = None  #: a `DivergenceEvent` of `job`
    recovery: _Object | None = None  #: the `FaultRecord` of a fault from which `job` has recovered
    ruling: _Object | None = None  #: a `Ruling` on `job`, with its evidence
    size: _Object | None = None  #: a `SizeChange` of `job`
    repeats: _Object | None = None  #: the `Repeats` of `run`, found after its end
    undoes: str | None = None  #: the `code` of the doubts about `job` whose cause is undone
    doubt: str | None = None  #: why `job` is not bit-identical to one that was never interrupted
    diverged: str | None = None  #: which weight of `job` is NaN; "": none is any more
    is_new_job: bool | None = None  #: the doubts so far were about an earlier job of the name `job`
    sending: _Object | None = None  #: a `Notice` that is about to be sent
    suspect_since_unix_s: float | None = None  #: what `job` has computed since then may be wrong
    slowed_lost_s: float | None = None  #: what a slowdown of `job`, which is over, has cost
    resumed_step: int | None = None  #: the steps that `job` had kept when it went on after a restart
    withdrawn_plan: str | None = None
    unarmed_plan: str | None = None  #: the rollout leaves it to an operator
    concludes: bool | None = None  #: the suspicion that `run` has raised
    accused: str | None = None  #: the node that computes wrongly, if any


class PhaseNote(Note, kw_only=True):
    """A phase of a handover, as a process has reported it."""

    phase: str
    rank: int
    handover: str | None = None
    role: Any = UNSET
    session: Any = UNSET
    detail: Any = UNSET


class Audit(RecordData, kw_only=True):
    """An action of a person or of gridctl. The text of an operator's note is its `reason`."""

    KIND = "audit"
    what: str
    id: str | None = None  #: of what it acts on
    value: str | None = None  #: such as a link's address, or an assignee
    approval: _Object | None = None  #: an `Approval` as it stands
    tested: _Object | None = None  #: the `NodeResult` of a node test


class EvidenceAudit(Audit, kw_only=True):
    """A collection of evidence, before and after it."""

    id: str
    node: str
    who: str
    state: str  #: asked, collected or failed
    file: str | None = None
    bytes: int | None = None
    sha256: str | None = None
    taken_unix_s: float | None = None


class FreezeAudit(Audit, kw_only=True):
    """A freeze or a thaw."""

    scope: str


class RelayAudit(Audit, kw_only=True):
    """The nodes that a freeze or thaw has not reached."""

    scope: str
    missed: list[str]
    refused: list[str]


class MirrorAudit(Audit, kw_only=True):
    """A drain in a scheduler that mirrors a cordon."""

    node: str
    state: str  #: begun, unknown, failed, done; left
    drain: str  #: its reason; "" for a resume


class DrainWaitAudit(Audit, kw_only=True):
    """A scheduler's drain waits for ranks to leave."""

    node: str
    state: str  #: begun, expired, vacated or lifted
    scheduler: str


class RolloutAudit(Audit, kw_only=True):
    """The settings of `[rollout]` have changed to `text`."""

    stage: str


class AttestationAudit(Audit, kw_only=True):
    """A TPM was bound or forgotten, or a verdict was reached. `code` is the cause of a failure."""

    node: str
    binding: _Object | None = None  #: a `Binding`
    reference: str | None = None
    changed_pcrs: list[int] | None = None
    sha256: str | None = None  #: of the quote
    mode: str | None = None
    public_keys: list[str] | None = None


class MaintenanceAudit(Audit, kw_only=True):
    """A maintenance's new state."""

    id: str
    state: str
    why: str
    maintenance: _Object | None = None  #: a `Maintenance`, when it is planned
    gate: _Object | None = None  #: when it is confirmed
    adopted: list[_Object] | None = None  #: the `MaintenanceEntry`s that it takes on when it starts


class NodePhaseAudit(Audit, kw_only=True):
    """A node enters a phase of maintenance `id`."""

    id: str
    node: str
    visit: _Object  #: its `MaintenanceEntry`


class QuarantineAudit(Audit, kw_only=True):
    """Its `state` is entered, attempt, overdue or released."""

    node: str
    case: _Object | None  #: a `QuarantineCase`; stored as null once it is released


class PoolAudit(Audit, kw_only=True):
    """What the pool of spares does."""

    node: str
    state: str  #: on, off: of the whole fleet; else what has happened to the node
    test: str | None = None  #: the maintenance that tests the node
    slots: list[_Object] | None = None  #: its `Slot`s, where they change


_KINDS = {shape.KIND: shape for shape in RecordData.__subclasses__() if shape.KIND}
_KINDS |= {"finding": FindingRecord, "decision": DecisionRecord}
_AUDITS: dict[str, type[Audit]] = {
    "evidence": EvidenceAudit,
    "freeze": FreezeAudit,
    "thaw": FreezeAudit,
    "relayed": RelayAudit,
    DRAIN_WAIT: DrainWaitAudit,
    "rollout": RolloutAudit,
    "maintenance": MaintenanceAudit,
    "visit": NodePhaseAudit,
    "quarantine": QuarantineAudit,
    "pool": PoolAudit,
    **dict.fromkeys((BOUND, FORGOTTEN, CHANGED, JUDGED), AttestationAudit),
}


def parse(kind: str, data: Mapping[str, Any]) -> RecordData:
    """Return the struct of a stored record, as `RecordData.read` does."""
    shape = _KINDS.get(kind, RecordData)
    if kind == "audit":
        shape = _AUDITS.get(str(data.get("what")), MirrorAudit if "drain" in data else Audit)
    elif kind == "note" and "phase" in data:
        shape = PhaseNote
    return shape.read(data)


#: The optional fields that a report relies on, besides the required ones.
_REPORTED = {"incident", "t_unix_s", "node", "job", "text", "code", "who", "reason", "verdict", "merged_into"}
_REPORTED |= {"device", "action", "decision", "pci", "plan", "values", "value"}


def is_well_formed(kind: str, data: Mapping[str, Any]) -> bool:
    """Return whether a report can rely on a record. Anyone may have written the journal's files."""
    shape, names = _KINDS.get(kind, RecordData), _REPORTED
    if data.get("what") == "evidence":
        shape, names = EvidenceAudit, names - {"value"} | {"file", "sha256", "taken_unix_s"}
    elif "phase" in data:
        shape, names = PhaseNote, names | {"run"}
    elif shape in (NoticeRecord, CheckpointRecord, ExposureRecord, FactsRecord):  # at most a line of text
        shape = RecordData
    defaults, required = _declared(shape)
    needed = {name: data[name] for name in (names | required) & defaults.keys() & data.keys()}
    try:
        msgspec.convert(needed, shape)
    except msgspec.ValidationError:
        return False
    return None not in needed.values()
