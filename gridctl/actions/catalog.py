"""Every command, topic of actions and console view: the one file in which a new one is listed.

It holds only names and texts, so that `--help`, `--plain` and the palette import none of them.
"""

from dataclasses import dataclass

#: The commands that `gridctl --help` opens with.
FIRST = ("launch", "tui", "fleet", "incidents", "fix", "logs", "diagnose", "doctor", "demo")

#: Task -> command -> (source, summary). A source is "module:name" in cli/commands/; or "actions.module:VERB"
#: for an action whose command is generated.
TASKS = {
    "Set up": {
        "init": ("trust:init", "Create a fleet: a private CA and your certificate."),
        "enroll": ("trust:enroll", "Print one join token for a node or a list of nodes."),
        "deploy": ("deploy:app", "Write systemd units, alert rules and firewall rules."),
        "grant": ("trust:grant", "Give a colleague a certificate."),
        "revoke": ("trust:revoke", "Revoke a node's or a person's certificates."),
        "keys": ("keys:app", "Rotate or split escrow keys; replace the issuer."),
        "watch": ("controller:watch", "Run the controller in this terminal."),
        "ha": ("ha:app", "Run several controllers on PostgreSQL."),
        "controller": ("controller:app", "Show, start or stop the controller."),
        "doctor": ("doctor:doctor", "Check the set-up and suggest fixes."),
        "config": ("config:app", "Show or validate the configuration."),
        "backup": ("backup:app", "Create, verify or restore an encrypted backup."),
        "rehearse": ("rehearse:rehearse", "Try a swap, a kill and a restore on idle hardware."),
        "rehearsals": ("rehearse:rehearsals", "List rehearsals, or show one's report."),
    },
    "Work as a team": {
        "team": ("team:app", "Invite colleagues to this controller, and list them."),
        "tenant": ("tenant:app", "Assign users, accounts, namespaces and nodes to tenants."),
        "context": ("contexts:app", "Choose which controller your commands go to."),
        "approvals": ("team:approvals", "List the actions that wait for a second person."),
        "approve": ("team:approve", "Approve a colleague's action, as the second person."),
        "deny": ("team:deny", "Deny a colleague's action, or withdraw your own."),
    },
    "Monitor": {
        "tui": ("tui:tui", "Open the console."),
        "fleet": ("fleet:fleet", "Show the fleet at a glance."),
        "digest": ("incidents:digest", "Sum up the faults of a night, and what needs a person now."),
        "nodes": ("fleet:nodes", "List nodes and what runs on them."),
        "gpus": ("gpus:gpus", "Show each GPU's readings, errors and processes."),
        "jobs": ("jobs:app", "List training jobs and their ranks; stop or remove one."),
        "logs": ("logs:logs", "Print a rank's output, across its moves and restarts."),
        "risk": ("risk:risk", "Show each node's failure risk and the recommended action."),
        "topology": ("topology:topology", "Show racks, switches and cooling zones."),
        "latency": ("topology:latency", "Measure the latency between nodes."),
        "fabric": ("fabric:app", "Measure the paths between nodes, and set up their lanes."),
    },
    "Handle an incident": {
        "fix": ("fix:fix", "Do what is recommended for an incident, job or node."),
        "incidents": ("incidents:incidents", "List open incidents."),
        "incident": ("incident:app", "Show, acknowledge, close or report an incident."),
        "diagnose": ("diagnose:diagnose", "Explain a log, a tool's output or a stuck job."),
        "collect": ("collect:collect", "Collect evidence from a node."),
        "swap": ("swap:app", "Move a node's ranks to spares while the job runs."),
        "recover": ("recover:app", "Recover a job that lost a rank, hangs or diverged."),
        "grow": ("recover:grow", "Give a shrunken job its lost ranks back, on spares."),
        "prove": ("prove:prove", "Prove that a job survives a move, or test a node's GPUs."),
        "degrade": ("degrade:app", "Keep a slow or hot node in its job, with less load."),
        "reset": ("reset:app", "Reset an idle GPU or reboot an idle node."),
        "run": ("run:app", "Follow, abort, roll back or resume an applied plan."),
        "freeze": ("freeze:freeze", "Stop all actions on the fleet or on a job."),
        "thaw": ("freeze:thaw", "End a freeze."),
    },
    "Protect a job": {
        "launch": ("launch:launch", "Run a training job under protection, in place of torchrun."),
        "spares": ("spares:app", "List spares, and hold them as Slurm jobs."),
        "standby": ("standby:app", "Add, list or drop hot standbys."),
        "snapshot": ("standby:snapshot", "Keep snapshots of a job in other nodes' memory."),
        "checkpoint": ("checkpoint:app", "Take, verify and restore checkpoints."),
    },
    "Maintain nodes": {
        "maintain": ("maintain:app", "Plan and run a maintenance window."),
        "quarantine": ("quarantine:app", "Keep nodes out of service until they pass a test."),
        "attest": ("attest:app", "Check with each node's TPM what it has booted."),
        "cordon": ("cordons:cordon", "Keep new work off a node."),
        "uncordon": ("cordons:uncordon", "Return a repaired node to service."),
        "slurm": ("slurm:app", "Query and change Slurm's nodes, jobs and reservations."),
        "kube": ("kube:app", "List Kubernetes's nodes and Jobs."),
    },
    "Review history": {
        "ask": ("ask:ask", "Run a saved query on the history."),
        "sql": ("ask:sql", "Run SQL on the history."),
        "review": ("review:review", "Write a weekly review."),
        "audit": ("audit:app", "Verify the audit trail, and show who did what."),
        "journal": ("journal:app", "Verify the journal's hash chain."),
        "history": ("history:app", "Compact, export or import the history."),
    },
    "Plan spending": {
        "finops": ("finops:app", "Work out what failures cost, and how many spares to hold."),
        "scorecard": ("scorecard:app", "Rate the fleet, its node classes and nodes on offer."),
    },
    "Tune alerts": {
        "notify": ("notify:app", "Test, inspect or silence notifications."),
        "policy": ("policy:app", "Explain the detection rules; show and re-arm automation."),
        "record": ("record:record", "Record the fleet's telemetry to a file."),
        "replay": ("replay:replay", "Run the watchdog on a recording."),
        "simulate": ("simulate:simulate", "Generate a recording of a simulated fleet."),
        "detect": ("detect:app", "Score the watchdog on labelled recordings."),
    },
    "Learn": {
        "demo": ("demo:demo", "Fail a node of a real training job on this machine."),
        "help": ("about:app", "Explain exit codes and JSON output; write man pages."),
        "version": ("about:version", "Print the version."),
    },
}

#: The modules of `gridctl.actions` that have `VERBS`, in menu order.
TOPICS = (
    *("fixing", "planning", "nodes", "maintenance", "runs", "incidents", "cadence", "checkpoints"),
    *("attestation", "fabric", "slurm", "notify", "tenants", "launched_jobs", "safety"),
)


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
    Place("folder", "folder.listing:FolderView", "every job of `gridctl launch` here", "jobs"),
    Place("launched", "folder.one_job:LaunchedView", "its loss curve, faults and log", "jobs", about=True),
    Place("logs", "output:OutputView", "JOB or JOB/RANK: its output, live", "logs", about=True),
    Place("rehearsals", "rehearsals:RehearsalsView", "rehearsed swaps", "rehearsals"),
    Place("protection", "operations.protection:ProtectionView", "snapshot and checkpoint cadence", "jobs"),
    Place("checkpoints", "operations.protection:CheckpointsView", "verify, restore, pin", "checkpoint list"),
    Place("escrow", "operations.security:KeysView", "keys, and who holds their shares", "keys status"),
    Place("standbys", "operations.protection:StandbysView", "hot standbys", "standby list"),
    Place("slots", "operations.protection:SlotsView", "where spares are kept parked", "spares slots"),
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
    Place("attestation", "operations.security:AttestationView", "what the TPMs prove", "attest status"),
    Place("doctor", "operations.site:DoctorView", "checks of the set-up", "doctor"),
    Place("config", "operations.site:ConfigView", "each setting and its origin", "config show"),
    Place("team", "operations.site:TeamView", "colleagues and their roles", "team list"),
    Place("tenants", "operations.security:TenantsView", "whose jobs and nodes are whose", "tenant list"),
    Place("controllers", "operations.site:ControllersView", "the leader and its standbys", "ha status"),
    # Others
    Place("running", "running:RunningView", "the training on this machine", "diagnose --running"),
    Place("incident", "incident:IncidentView", "evidence and timeline", "incident show", about=True),
    Place("runbook", "runbook:RunbookView", "the steps of a plan or a run", "run show", about=True),
    Place("help", "help:HelpView", "keys, actions and views", "--help"),
)
PLACES = {place.name: place for place in _PLACES}
HOME = _PLACES[0].name

#: A view or other command of the console -> the kind of name that it takes, unless that is its own name.
NAMES_OF = {
    "runbook": "run",
    "sort": "list",
    "columns": "list",
    "report": "incident",
    "replay": "incident",
    "checkpoints": "job",
    "logs": "job",
    "launched": "launched job",
    "gpu": "node",
    "xid": "node",
    "planner": "node",
    "window": "maintenance",
}
#: Kind of subject -> the view in which one is selected.
LISTED_IN = {
    "node": "nodes",
    "job": "jobs",
    "launched job": "folder",
    "incident": "incidents",
    "run": "runs",
    "rack": "overview",
    "plan": "incidents",
    "reset": "nodes",
    "maintenance": "maintenance",
    "rehearsal": "rehearsals",
    "checkpoint": "checkpoints",
    "tpm": "attestation",
    "network": "fabric",
    "Slurm node": "slurm",
    "Slurm job": "queue",
    "reservation": "reservations",
    "pool node": "pool",
    "silence": "silences",
    "receiver": "receivers",
    "tenant": "tenants",
    "approval": "approvals",
}
#: Commands that a view stands for, besides those that it names.
SHOWN_BY = {
    "runbook": "run attach, recover apply, swap now",
    "node": "risk",
    "tenants": "tenant show",
    "checkpoints": "checkpoint show",
    "policy": "policy show, policy status, config validate",
    "audit": "audit verify, journal verify",
    "closed": "incident compare, replay",
}
#: Why the console has no equivalent -> commands.
SHELL_ONLY = {
    "starts or stops what the console runs on": "init, watch, tui, controller start, controller stop",
    "chooses the console's controller": "context add, context use, context list, context remove",
    "handles a secret or a key, which a shared screen must not": "enroll, grant, revoke, team invite,"
    " backup create, backup verify, backup restore, checkpoint export, keys rotate,"
    " keys retire, keys split, keys unlock, keys lock, keys merge, keys replace-issuer,"
    " audit key, audit sign",
    "sets up the controllers themselves": "ha enable, ha invite, ha join, ha forget, ha disable,"
    " deploy systemd, deploy prometheus",
    "writes files or streams for other programs": "deploy firewall,"
    " record, incident record, audit export, history export",
    "works on the history's files": "history stats, history compact, history retain, history import",
    "runs the training itself": "launch",
    "works without a fleet": "simulate, detect score, demo",
    "describes the command line": "version, help exit-codes, help man, help schema, config schema",
    "says what the header says: whether the controller answers, and may act": "controller status",
}
#: A view's or an action's name -> what else the field calls it, for the palette.
SYNONYMS = {
    "swap": "migrate, move, hot-swap, hotswap, handover, failover, evict, drain, evacuate",
    "cordon": "drain, taint, exclude, offline, disable",
    "uncordon": "undrain, untaint, online, enable",
    "maintain": "drain, upgrade, patch, firmware, downtime",
    "quarantine": "rma, isolate, lemon",
    "return": "burn-in, burnin, acceptance",
    "reset": "reboot, power cycle",
    "recover": "dead rank, stalled, stuck, repair, heal",
    "fence": "hang, hung, stonith",
    "restart": "requeue, relaunch",
    "rewind": "rollback, nan, diverged, spike",
    "degrade": "straggler, slow, rebalance",
    "cap": "throttle, power limit",
    "prove": "sdc, silent data corruption",
    "collect": "bug report, sosreport, dmesg",
    "freeze": "kill switch, halt, emergency",
    "thaw": "unfreeze",
    "ack": "acknowledge",
    "close": "resolve",
    "note": "comment",
    "silence": "mute, snooze",
    "unsilence": "unmute",
    "signal": "scancel, kill",
    "overview": "home, dashboard, status, health, summary",
    "fleet": "cluster, heatmap",
    "nodes": "hosts, machines, servers",
    "jobs": "training, ranks, loss, throughput",
    "incidents": "alerts, alarms, faults, failures, errors, outage",
    "report": "postmortem, post-mortem, rca, root cause, retrospective",
    "finops": "cost, costs, money, price, prices, dollars, bill, tco",
    "forecast": "cost, spend, budget",
    "goodput": "cost, ettr, waste, efficiency",
    "payback": "roi, savings",
    "scorecard": "mtbf, mttr, reliability, slo, sla",
    "history": "metrics, graphs, trends",
    "sql": "query",
    "log": "events",
    "gpu": "temperature, ecc, nvidia-smi, dcgm",
    "fabric": "network, infiniband, rdma, roce",
    "checkpoints": "ckpt",
    "slurm": "sinfo, scontrol",
    "queue": "squeue",
    "kube": "k8s, kubectl, pods",
    "receivers": "slack, pagerduty, email, webhook, oncall, on-call, notifications",
    "policy": "thresholds, automation",
    "config": "settings",
    "team": "users, people, rbac, permissions",
    "quit": "exit",
    "gridctl deploy prometheus": "grafana, alert rules",
}
