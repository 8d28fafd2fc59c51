"""The controller's routes, each declared once.

`Client.request` calls one, a handler in `control/api/` serves it, and docs/reference/routes.md lists it.
It is closed to people who are limited to a tenant unless `control/api/limited/` has a rule for it.
"""

import re
from dataclasses import dataclass
from types import NoneType
from typing import Any, Generic, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from gridagent.common.journal import Record
from gridagent.wire import StepEntry, StreamRecord
from gridagent.wire.fabric import PROBE_S_MAX, Setup, SetupRequest
from gridctl.errors import Refused
from gridctl.model.cluster.fabric import CHECK_S, Fabric, FabricQuery, SetupOrder
from gridctl.model.cluster.kubernetes import KubeJobRow, KubeNodeRow
from gridctl.model.cluster.slurm import Reservation, SlurmJob, SlurmNode, SlurmRequest
from gridctl.model.cluster.topology import Latency, Place
from gridctl.model.display.digest import Digest, Repair
from gridctl.model.display.live import Live
from gridctl.model.display.logs import LogQuery, Logs
from gridctl.model.display.notices import NotifyStatus, Silence, SilenceRequest
from gridctl.model.fleet import Job, Node, Spare
from gridctl.model.health.devices import NodeDevices
from gridctl.model.health.evidence import CollectedEvidence, EvidenceRequest
from gridctl.model.health.findings import Finding
from gridctl.model.health.node_tests import NodeResult, NodeTestRequest
from gridctl.model.maintenance import Maintenance, MaintenanceRequest, QuarantineCase
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.recovery.checkpoints import (
    Catalog,
    Checkpoint,
    CheckpointRequest,
    Difference,
    Removal,
    Trial,
)
from gridctl.model.recovery.fixes import Stall
from gridctl.model.recovery.pool import SlotRow
from gridctl.model.recovery.protection import JobProtection
from gridctl.model.recovery.rehearsals import Preview, Rehearsal, RehearsalRequest
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.runs import Incident, IncidentAction, Run
from gridctl.model.security.attestation import Attestations, Baseline, BaselineApproval, Selection
from gridctl.model.security.keys import KeyRequest, KeyStatus
from gridctl.model.security.team import (
    ADMIN,
    OPERATOR,
    VIEWER,
    Approval,
    ApprovalRequest,
    Member,
    StopRequest,
    TrustChange,
    TrustRequest,
)
from gridctl.model.security.tenants import TenantRequest, TenantRow

B = TypeVar("B")
A_co = TypeVar("A_co", covariant=True)
T = TypeVar("T")

#: For answers from the controller's own state. Longer than a slow disk can stall it.
READ_S = 15.0
#: A freeze calls all agents concurrently, and no call takes longer than this.
FREEZE_S = 30.0
#: Planning queries sessions, which answer at their next step boundary.
PLAN_S = 120.0
#: For what asks a scheduler or a store, as well as the nodes.
SURVEY_S = 2 * PLAN_S
#: For the TPM quotes of a whole fleet.
QUOTES_S = 900.0
#: A node may take five minutes to collect; then its archive is fetched.
EVIDENCE_S = 1200.0
#: Several checkpoints may be tried, each for an hour.
RESTORE_S = 12 * 3600.0
FABRIC_S = CHECK_S + 3 * PROBE_S_MAX
NAME_CHARS_MAX = 256

_NAME, _VERBS = re.compile(r"\b[A-Z]+\b"), re.compile(r"\{(.+,.+)\}")


@dataclass(frozen=True, eq=False)
class Route(Generic[B, A_co]):
    """A route with the types of its JSON body and answer."""

    method: str
    path: str  #: a word in capitals stands for any name; `{a,b}` at the end for one of these verbs
    role: str  #: the lowest that may call it
    body: type[B]
    answer: type[A_co]  #: of a stream: one line
    summary: str
    timeout_s: float = READ_S  #: how long a client waits for the answer, or for a stream's next line
    leader: bool = False  #: only the leader knows the answer, so a standby refuses even a viewer's call
    local: bool = False  #: about this process, so it is served even without a leader or the database
    subject: str = ""  #: the body's field that an approval must name, if the path names nothing
    action: str = ""  #: what an approval calls it, if not by the last word of the path

    @property
    def needs_leader(self) -> bool:
        """Whether a standby controller must refuse it."""
        return not self.local and (self.leader or self.role != VIEWER)

    @property
    def pattern(self) -> str:
        """The path for aiohttp. A name matches any text, so that the handler can say what is unknown."""
        with_verbs = _VERBS.sub(lambda found: f"{{verb:{found[1].replace(',', '|')}}}", self.path)
        return _NAME.sub("{name:(?s:.+)}", with_verbs)

    def target(self, name: str = "", verb: str = "", **query: object) -> str:
        """Return the path and query of one call. Raises `Refused` for a name that cannot exist."""
        path = _NAME.sub(lambda _: quoted(name), _VERBS.sub(verb, self.path))
        return f"{path}?{urlencode(query, doseq=True, errors='replace')}" if query else path


def quoted(name: str) -> str:
    """Quote a name for use in a URL path. Raises `Refused` for a name that cannot exist."""
    if not name.strip(".") or len(name) > NAME_CHARS_MAX:
        raise Refused("unknown-name", f"unknown name {name[:40]!a}")
    return quote(name, safe="")


def _get(path: str, answer: type[T], summary: str, timeout_s: float = READ_S, **more: Any) -> Route[None, T]:
    return Route("GET", path, VIEWER, NoneType, answer, summary, timeout_s, **more)


def _post(
    path: str, role: str, body: type[B], answer: type[T], summary: str, timeout_s: float = READ_S, **more: Any
) -> Route[B, T]:
    return Route("POST", path, role, body, answer, summary, timeout_s, **more)


def _checkpoint(verb: str, role: str, answer: type[T], summary: str) -> Route[CheckpointRequest, T]:
    timeout_s = SURVEY_S if role == VIEWER else RESTORE_S  # a change may have to wait for a restore
    return _post(f"/v1/checkpoint/{verb}", role, CheckpointRequest, answer, summary, timeout_s)


def _slurm(verb: str, role: str, answer: type[T], summary: str) -> Route[SlurmRequest, tuple[T, str]]:
    """The answer's second part says why slurmrestd was skipped, if it was."""
    noted: Any = tuple[answer, str]  # type: ignore[valid-type]
    return _post(f"/v1/slurm/{verb}", role, SlurmRequest, noted, summary, SURVEY_S, subject="target")


def _maintain(verb: str, role: str, answer: type[T], summary: str) -> Route[MaintenanceRequest, T]:
    return _post(f"/v1/maintain/{verb}", role, MaintenanceRequest, answer, summary, SURVEY_S)


def _quarantine(
    verb: str, role: str, answer: type[T], summary: str, action: str = ""
) -> Route[MaintenanceRequest, T]:
    path = f"/v1/quarantine/{verb}"
    return _post(path, role, MaintenanceRequest, answer, summary, SURVEY_S, subject="node", action=action)


class Apply(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of `APPLY`."""

    plan: str
    gate: Gate | None = None
    dry_run: bool = False


class Freeze(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The body of `FREEZE`. Each node's `answer` to it is "ok", or why the node gets the freeze later.

    With a "refused" key, it is why the node never will.
    """

    gate: Gate
    scope: str = "fleet"


# The controller itself
HEALTH = _get("/v1/health", dict[str, Any], "The controller's role and lease, and the caller.", local=True)
METRICS = _get("/metrics", str, "The controller's metrics, as Prometheus text.", local=True)
TARGETS = _get("/v1/targets", list[dict[str, Any]], "The agents for Prometheus to scrape.")
LISTEN = _post(
    "/v1/listen", ADMIN, str, str, 'Open HTTPS at "HOST:PORT", or "off". Unix socket only.', local=True
)
STOP = _post(
    "/v1/stop",
    ADMIN,
    StopRequest,
    dict[str, Any],
    "Stop the controller. With a body, which HTTPS requires, it stays stopped.",
    local=True,
)

# Lists
NODES = _get("/v1/view/nodes", list[Node], "The nodes, as last polled.")
JUDGED_NODES = _get("/v1/view/judged-nodes", list[Node], "The nodes with their health verdicts.")
JOBS = _get("/v1/view/jobs", list[Job], "The training jobs.")
STALLS = _get("/v1/view/stalls", list[Stall], "The stalled jobs, the one that exits first in front.")
REPAIRS = _get("/v1/view/repairs", list[Repair], "The nodes that await repair.")
SPARES = _get("/v1/view/spares", list[Spare], "The spares.")
SLOTS = _get("/v1/view/slots", list[SlotRow], "The slots of the pool of spares.")
INCIDENTS = _get("/v1/view/incidents", list[Incident], "All incidents, or the newest `?limit=N`.")
OPEN_INCIDENTS = _get("/v1/view/open-incidents", list[Incident], "Open incidents, each with its `fix`.")
PLANS = _get("/v1/view/plans", list[Plan], "The stored plans.")
RUNS = _get("/v1/view/runs", list[Run], "All runs.")
REHEARSALS = _get("/v1/view/rehearsals", list[Rehearsal], "All rehearsals, or the newest `?limit=N`.")
# A `NodeRisk`, here and in `RISK`. Importing `assess` for the type would slow every command.
RISKS = _get("/v1/view/risk", list[Any], "Each node's risk.")
TENANTS = _get("/v1/view/tenants", list[TenantRow], "The tenants.")
PLACES = _get("/v1/view/places", list[Place], "Each node's place in the topology.")
PROTECTION = _get("/v1/protection", list[JobProtection], "What protection each job, or `?job=J`, lacks.")
KUBE_NODES = _get("/v1/kube/nodes", list[KubeNodeRow], "The nodes of Kubernetes.", SURVEY_S)
KUBE_JOBS = _get("/v1/kube/jobs", list[KubeJobRow], "The Jobs of Kubernetes.", SURVEY_S)
KUBE_CHECKS = _get("/v1/kube/checks", list[tuple[str, str]], "Checks of access to Kubernetes.", SURVEY_S)

# One item
RUN = _get("/v1/run/ID", Run, "A run.")
STORED_PLAN = _get("/v1/plan/ID", Plan, "A plan.")
INCIDENT = _get("/v1/incident/ID", Incident, "An incident.")
REHEARSAL = _get("/v1/rehearsal/ID", Rehearsal, "A rehearsal.")
RISK = _get("/v1/risk/NODE", object, "A node's risk.")
FINDINGS = _get("/v1/findings/NODE", list[Finding], "A node's findings.")
DEVICES = _get("/v1/devices/NODE", NodeDevices, "Recent readings, Xids and processes of a node's GPUs.")
JOB = _get("/v1/job/JOB", Job, "A job, from a fresh poll.")
STEPS = _get("/v1/steps/JOB", list[StepEntry], "A job's newest steps.")
LOGS = _post("/v1/logs/JOB", VIEWER, LogQuery, Logs, "A rank's output, and a `cursor` for newer lines.", 60.0)
# A standby counts as read-only, so it would list all that the leader handles as needing a person.
DIGEST = _get("/v1/digest", Digest, "What happened in `?last_s=N`, to all jobs or to `job=J`.", leader=True)

# Endless streams
EVENTS = _get("/v1/events", Record, "Stream the journal's records `?after=SEQ`.")
RECORDS = _get("/v1/records", StreamRecord, "Stream a header, then telemetry, of all or each `?node=NAME`.")
LIVE = _get("/v1/live", Live, "Stream the console's whole state, then its changes each second.")

# Plans and runs
PLAN = _post("/v1/plan", OPERATOR, Request, Plan, "Make a plan; a read-only controller previews.", PLAN_S)
PREVIEW = _post("/v1/preview", VIEWER, Request, Plan, "Make a plan that cannot be run.", PLAN_S, leader=True)
APPLY = _post(
    "/v1/apply", OPERATOR, Apply, Run, "Start a run; with `dry_run`, list its calls.", PLAN_S, subject="plan"
)
CONTROL_RUN = _post(
    "/v1/run/ID/{abort,rollback,resume}", OPERATOR, Gate, Run, "Control a run; takes `?dry_run=1`.", PLAN_S
)
FREEZE = _post(
    "/v1/{freeze,thaw}",
    OPERATOR,
    Freeze,
    list[dict[str, str]],
    "Forbid or allow changes to a job or the fleet; returns each `node` and its `answer`.",
    FREEZE_S,
    subject="scope",
)
ROLLOUT = _get("/v1/rollout", RolloutStatus, "Whether and where `auto` is armed.")
REARM = _post("/v1/rollout/rearm", OPERATOR, Gate, RolloutStatus, "Arm `auto` after it has disarmed itself.")

# Incidents and notifications
UPDATE_INCIDENT = _post(
    "/v1/incident/ID/{note,link,ack,assign,close,reopen,merge}",
    OPERATOR,
    IncidentAction,
    Incident,
    "Update an incident.",
)
COLLECT = _post(
    "/v1/evidence",
    OPERATOR,
    EvidenceRequest,
    CollectedEvidence,
    "Collect evidence from a node, or from an incident's node.",
    EVIDENCE_S,
    subject="target",
    action="collect",
)
NOTIFY = _get("/v1/notify", NotifyStatus, "Receivers, late notifications and silences.", leader=True)
SILENCE = _post("/v1/silence", OPERATOR, SilenceRequest, Silence, "Silence notifications.")
UNSILENCE = _post("/v1/silence/ID/end", OPERATOR, Gate, Silence, "End a silence.")

# Nodes
CORDON = _post("/v1/node/NODE/cordon", OPERATOR, Gate, Node, "Cordon a node.", PLAN_S)
UNCORDON = _post("/v1/node/NODE/uncordon", OPERATOR, Gate, Node, "Uncordon a repaired node.", PLAN_S)
TEST_NODES = _post(
    "/v1/test-nodes", OPERATOR, NodeTestRequest, list[NodeResult], "Test idle nodes in pairs.", EVIDENCE_S
)
MAINTENANCES = _maintain("list", VIEWER, list[Maintenance], "All maintenances, oldest first.")
SHOW_MAINTENANCE = _maintain("{show,preview}", VIEWER, Maintenance, "A maintenance, or an unstored plan.")
MAINTAIN = _maintain(
    "{plan,replan,apply,done,pause,resume,cancel}", OPERATOR, Maintenance, "Plan or control one."
)
QUARANTINED = _quarantine("list", VIEWER, list[QuarantineCase], "The nodes in quarantine.")
QUARANTINE = _quarantine("add", OPERATOR, list[QuarantineCase], "Quarantine a node.", action="quarantine")
QUARANTINE_RELEASE = _quarantine("release", OPERATOR, list[QuarantineCase], "Release a node untested.")
QUARANTINE_RETURN = _quarantine("return", OPERATOR, Maintenance, "Start a node's acceptance test.")
SLURM_NODES = _slurm("nodes", VIEWER, list[SlurmNode], "Slurm's nodes, and why slurmrestd was skipped.")
SLURM_JOBS = _slurm("jobs", VIEWER, list[SlurmJob], "Slurm's jobs.")
SLURM_RESERVATIONS = _slurm("reservations", VIEWER, list[Reservation], "Slurm's reservations.")
SLURM_CHANGE = _slurm(
    "{drain,resume,reboot,reserve,unreserve,signal,hold,release,shrink,down}", OPERATOR, str, "Act in Slurm."
)

# The network
LATENCY = _post("/v1/latency", VIEWER, NoneType, list[Latency], "Measure latencies now.", EVIDENCE_S)
FABRIC_PATHS = _post("/v1/fabric/paths", VIEWER, FabricQuery, Fabric, "The newest probes.", leader=True)
FABRIC_CHECK = _post("/v1/fabric/check", OPERATOR, FabricQuery, Fabric, "Probe the paths now.", FABRIC_S)
FABRIC_PREVIEW = _post(
    "/v1/fabric/NODE/preview", VIEWER, SetupRequest, Setup, "The commands that a set-up would run.", FABRIC_S
)
FABRIC_CHANGE = _post(
    "/v1/fabric/NODE/{setup,undo}", OPERATOR, SetupOrder, Setup, "Run the previewed commands.", FABRIC_S
)

# Checkpoints and keys
CHECKPOINTS = _checkpoint("ls", VIEWER, Catalog, "The checkpoints of all jobs, or of one.")
CHECKPOINT = _checkpoint("show", VIEWER, Checkpoint, "A checkpoint with its copies.")
CHECKPOINT_DIFF = _checkpoint("diff", VIEWER, list[Difference], "Compare two checkpoints.")
CHECKPOINT_TRIAL = _checkpoint("{verify,restore}", OPERATOR, list[Trial], "Verify or restore a checkpoint.")
CHECKPOINT_PIN = _checkpoint("{pin,unpin}", OPERATOR, Checkpoint, "Keep a checkpoint from gc, or stop that.")
CHECKPOINT_GC = _checkpoint("gc", OPERATOR, list[Removal], "Remove old checkpoints.")
CHECKPOINT_KEY = _checkpoint("{rotate,retire}", OPERATOR, list[str], "Replace a key, or delete an old one.")
CHECKPOINT_EXPORT = _checkpoint("export", OPERATOR, Checkpoint, "With `gate`, returns an `ExportGrant`.")
CHECKPOINT_FILE = _checkpoint("file", OPERATOR, bytes, "One encrypted file of an export.")
KEYS = _get("/v1/keys", list[KeyStatus], "The state of each tenant's escrow key.", leader=True)
KEY_LOCK = _post("/v1/keys/{unlock,lock}", OPERATOR, KeyRequest, KeyStatus, "Unlock or lock a split key.")
KEY_SPLIT = _post("/v1/keys/{split,merge}", ADMIN, KeyRequest, KeyStatus, "Split a key, or merge its shares.")

# Rehearsals
REHEARSAL_PREVIEW = _post(
    "/v1/rehearsal/preview", VIEWER, RehearsalRequest, Preview, "Check a rehearsal with its nodes.", PLAN_S
)
REHEARSAL_START = _post("/v1/rehearsal/start", OPERATOR, RehearsalRequest, Rehearsal, "Rehearse.", PLAN_S)
REHEARSAL_STOP = _post("/v1/rehearsal/ID/stop", OPERATOR, Gate, Rehearsal, "End a rehearsal.", PLAN_S)
REHEARSAL_RECORD = _post("/v1/rehearsal/record", OPERATOR, Rehearsal, Rehearsal, "Journal a local result.")

# Attestation
ATTESTATIONS = _post("/v1/attest/status", VIEWER, Selection, Attestations, "The nodes' current verdicts.")
ATTEST = _post("/v1/attest/verify", OPERATOR, Selection, Attestations, "Verify fresh quotes.", QUOTES_S)
MEASURE_BASELINE = _post(
    "/v1/attest/baseline", OPERATOR, Selection, Baseline, "The reference values that nodes lack.", QUOTES_S
)
SAVE_BASELINE = _post("/v1/attest/save", ADMIN, BaselineApproval, str, "Add reference values to policy.toml.")
FORGET_TPM = _post("/v1/attest/NODE/forget", ADMIN, Gate, str, "Forget a replaced TPM.")

# People and tenants
TEAM = _get("/v1/team", list[Member], "The people with access, and their roles.")
CHANGE_TRUST = _post(
    "/v1/trust/{enroll,invite,revoke}", ADMIN, TrustRequest, TrustChange, "Admit or revoke a node or person."
)
CHANGE_TENANT = _post(
    "/v1/tenants/{add,change,remove}",
    ADMIN,
    TenantRequest,
    list[TenantRow],
    "Change a tenant; without `gate`, only check the change.",
)
APPROVALS = _get("/v1/approvals", list[Approval], "The open requests for a second person.")
APPROVAL = _get("/v1/approval/ID", Approval, "One request.")
ASK_APPROVAL = _post("/v1/approval", OPERATOR, ApprovalRequest, Approval, "Ask for a second person.")
ANSWER_APPROVAL = _post("/v1/approval/ID/{approve,deny}", OPERATOR, Gate, Approval, "Answer a request.")
