"""The views. To add one, put its class in a new module and list it here; it is imported when first opened."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Place:
    """A view that `:name` opens."""

    name: str
    source: str  #: "module:Class", below `gridctl.tui.views`
    text: str  #: what it shows, for the help and the palette
    plain: str  #: its commands in `--plain`, separated by ";"; a subject replaces `{}`, or is appended
    key: str = ""  #: opens it from anywhere, and gives it a tab
    about: bool = False  #: it needs a subject: `:name SUBJECT`


_PLACES = (
    # The console opens on the first.
    Place(
        "overview",
        "overview.view:OverviewView",
        "is my training safe?",
        "fleet; jobs; incidents; spares; maintain list",
        key="0",
    ),
    Place("fleet", "fleet:FleetView", "the map of racks, nodes and GPUs", "fleet", key="1"),
    Place("nodes", "lists:NodesView", "every node, with its verdict and risk", "nodes", key="2"),
    Place("jobs", "lists:JobsView", "training jobs and their progress", "jobs", key="3"),
    Place("incidents", "lists:IncidentsView", "open and recent incidents", "incidents", key="4"),
    Place("spares", "lists:SparesView", "warm spares", "spares", key="5"),
    Place("runs", "lists:RunsView", "swaps and other runbook runs", "run list", key="6"),
    Place("policy", "policy:PolicyView", "the rules and settings in force", "policy list", key="7"),
    Place("log", "log:LogView", "the journal, live", "audit show", key="8"),
    # Maintenance
    Place("maintenance", "maintenance.lists:MaintenancesView", "service windows", "maintain list", key="9"),
    Place("planner", "maintenance.planner:PlannerView", "plan a maintenance", "maintain plan --help"),
    Place("window", "maintenance.window:WindowView", "a maintenance's timeline", "maintain show", about=True),
    Place("quarantined", "maintenance.lists:QuarantineView", "nodes in quarantine", "quarantine list"),
    # History
    Place("history", "history.questions:QuestionsView", "saved questions, with charts", "ask", key="H"),
    Place("sql", "history.sql:SqlView", "a SQL editor for the history", "sql --schema"),
    Place("digest", "digest:DigestView", "the faults of the last twelve hours", "digest"),
    Place("closed", "history.closed:ClosedView", "closed incidents", "incidents --all"),
    Place("report", "history.documents:ReportView", "a postmortem", "incident report", about=True),
    Place("review", "history.documents:ReviewView", "the weekly review", "review"),
    Place("audit", "history.audit:AuditView", "who did what, and the journal's integrity", "audit show"),
    # Money
    Place("finops", "finops.studies:FinopsView", "what failures cost: the report", "finops report -f md"),
    Place("goodput", "finops.studies:GoodputView", "where the GPU-hours go", "finops goodput"),
    Place("sizing", "finops.studies:SizingView", "how many spares to hold", "finops spares"),
    Place("forecast", "finops.studies:ForecastView", "spend by month", "finops forecast"),
    Place("payback", "finops.studies:PaybackView", "restart against hot-swap", "finops restart"),
    Place("scorecard", "finops.studies:ScorecardView", "the fleet's resilience", "scorecard fleet"),
    Place("classes", "finops.studies:ClassesView", "scores of node classes and offers", "scorecard nodes"),
    # Hardware
    Place("rack", "hardware.rack:RackView", "a rack's nodes", "topology --where rack={}", about=True),
    Place("node", "hardware.node:NodeView", "a node's GPUs, findings and risk", "node", about=True),
    Place("gpu", "hardware.gpu:GpuView", "NODE/GPU: its charts, Xids and processes", "gpus", about=True),
    Place("xid", "hardware.gpu:XidView", "NODE/GPU/XID: its meaning and log lines", "gpus", about=True),
    # Jobs and their protection
    Place("job", "job:JobView", "a job's ranks, loss and step time", "jobs", about=True),
    Place("logs", "output:OutputView", "JOB or JOB/RANK: its output, live", "logs", about=True),
    Place("rehearsals", "rehearsals:RehearsalsView", "rehearsed swaps", "rehearsals"),
    Place("protection", "operations.protection:ProtectionView", "snapshot and checkpoint cadence", "jobs"),
    Place("checkpoints", "operations.protection:CheckpointsView", "verify, restore, pin", "checkpoint ls"),
    Place("escrow", "operations.keys:KeysView", "keys, and who holds their shares", "keys status"),
    Place("standbys", "operations.protection:StandbysView", "hot standbys", "standby list"),
    Place("slots", "operations.slots:SlotsView", "where spares are kept parked", "spares slots"),
    # The schedulers and the site
    Place("slurm", "operations.slurm:SlurmView", "Slurm's nodes and drains", "slurm nodes"),
    Place("queue", "operations.slurm:QueueView", "Slurm's jobs", "slurm jobs"),
    Place("reservations", "operations.slurm:ReservationsView", "in Slurm", "slurm reservations"),
    Place("pool", "operations.slurm:PoolView", "the spares that Slurm holds", "slurm jobs"),
    Place("kube", "operations.kubernetes:KubeNodesView", "Kubernetes's nodes and cordons", "kube nodes"),
    Place("kubejobs", "operations.kubernetes:KubeJobsView", "Kubernetes's Jobs", "kube jobs"),
    Place("silences", "operations.site:SilencesView", "muted notifications", "notify status"),
    Place("receivers", "operations.site:ReceiversView", "who is notified", "notify status"),
    Place("approvals", "operations.site:ApprovalsView", "what waits for a second person", "approvals"),
    Place("topology", "operations.site:TopologyView", "racks, switches and power", "topology"),
    Place("latency", "operations.site:LatencyView", "round trips between nodes", "latency"),
    Place("fabric", "operations.fabric:FabricView", "which nodes have a second path", "fabric paths"),
    Place("paths", "operations.fabric:PathsView", "bandwidth, latency and marks", "fabric paths"),
    Place("attestation", "operations.attestation:AttestationView", "what the TPMs prove", "attest status"),
    Place("doctor", "operations.site:DoctorView", "checks of the set-up", "doctor"),
    Place("config", "operations.site:ConfigView", "each setting and its origin", "config show"),
    Place("team", "operations.site:TeamView", "colleagues and their roles", "team list"),
    Place("tenants", "operations.tenants:TenantsView", "whose jobs and nodes are whose", "tenant list"),
    Place("controllers", "operations.site:ControllersView", "the leader and its standbys", "ha status"),
    # Others
    Place("incident", "incident:IncidentView", "evidence and timeline", "incident show", about=True),
    Place("runbook", "runbook:RunbookView", "the steps of a plan or a run", "run show", about=True),
    Place("help", "help:HelpView", "keys, actions and views", "--help"),
)
PLACES = {place.name: place for place in _PLACES}
HOME = _PLACES[0].name
