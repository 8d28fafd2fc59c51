"""Every command by task: where it is defined, and its line in `gridctl --help`."""

#: Task -> command -> ("module:name" in commands/, summary). With the summaries, `--help` imports no command.
TASKS = {
    "Set up": {
        "init": ("trust:init", "Create a fleet: a private CA and your certificate."),
        "enroll": ("trust:enroll", "Add a node and print its one-time join token."),
        "grant": ("trust:grant", "Give a colleague a certificate."),
        "revoke": ("trust:revoke", "Revoke a node's or a person's certificates."),
        "watch": ("watch:watch", "Run the controller in this terminal."),
        "doctor": ("doctor:doctor", "Check the set-up and suggest fixes."),
    },
    "Monitor": {
        "tui": ("tui:tui", "Open the console."),
        "fleet": ("fleet:fleet", "Show the fleet at a glance."),
        "nodes": ("fleet:nodes", "List nodes and what runs on them."),
        "jobs": ("fleet:jobs", "List training jobs and their ranks."),
        "risk": ("risk:risk", "Show each node's failure risk and the recommended action."),
        "topology": ("topology:topology", "Show racks, switches and cooling zones."),
        "latency": ("topology:latency", "Measure the latency between nodes."),
    },
    "Handle an incident": {
        "incidents": ("incidents:incidents", "List open incidents."),
        "incident": ("incident:app", "Show, acknowledge, close or report an incident."),
        "diagnose": ("diagnose:diagnose", "Explain a log or a tool's output."),
        "collect": ("collect:collect", "Collect evidence from a node."),
        "swap": ("swap:app", "Move a node's ranks to spares while the job runs."),
        "recover": ("recover:app", "Recover a job that lost a rank, hangs or diverged."),
        "degrade": ("degrade:app", "Keep a slow or hot node in its job, with less load."),
        "reset": ("reset:app", "Reset an idle GPU or reboot an idle node."),
        "run": ("run:app", "Follow, abort, roll back or resume an applied plan."),
        "freeze": ("freeze:freeze", "Stop all actions on the fleet or on a job."),
        "thaw": ("freeze:thaw", "End a freeze."),
    },
    "Protect a job": {
        "spares": ("spares:app", "List spares, and hold them as Slurm jobs."),
        "standby": ("standby:app", "Add, list or drop hot standbys."),
        "replicate": ("standby:replicate", "Keep snapshots of a job in other nodes' memory."),
        "checkpoint": ("checkpoint:app", "Take, verify and restore checkpoints."),
    },
    "Maintain nodes": {
        "maintain": ("maintain:app", "Plan and run a maintenance window."),
        "quarantine": ("quarantine:app", "Keep nodes out of service until they pass a test."),
        "uncordon": ("cordons:uncordon", "Return a repaired node to service."),
        "slurm": ("slurm:app", "Query and change Slurm's nodes, jobs and reservations."),
    },
    "Review history": {
        "ask": ("ask:ask", "Run a saved query on the history."),
        "sql": ("ask:sql", "Run SQL on the history."),
        "review": ("review:review", "Write a weekly review."),
        "audit": ("audit:app", "Verify the audit trail, and show who did what."),
        "journal": ("journal:app", "Verify the journal's hash chain."),
        "history": ("history:app", "Compact, export or import the history."),
    },
    "Tune alerts": {
        "notify": ("notify:app", "Test, inspect or silence notifications."),
        "policy": ("policy:app", "List the detection rules and explain one."),
        "record": ("record:record", "Record the fleet's telemetry to a file."),
        "replay": ("replay:replay", "Run the watchdog on a recording."),
        "simulate": ("simulate:simulate", "Generate a recording of a simulated fleet."),
        "detect": ("detect:app", "Score the watchdog on labelled recordings."),
    },
    "Learn": {
        "demo": ("demo:demo", "Fail a node of a real training job on this machine."),
        "help": ("about:app", "Explain exit codes."),
        "version": ("about:version", "Print the version."),
    },
}
