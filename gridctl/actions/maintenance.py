"""The actions of `gridctl maintain` and `gridctl quarantine`."""

from collections import Counter
from shlex import quote
from typing import TYPE_CHECKING, Any

from gridagent.common import duration
from gridagent.common.plural import plural
from gridctl.actions.verb import DISRUPTIVE, READ_ONLY, REVERSIBLE, Answers, Param, Verb
from gridctl.client import routes
from gridctl.errors import Refused
from gridctl.model.fleet import join_names
from gridctl.model.maintenance import (
    SECONDS_MAX,
    TRANSITIONS,
    Maintenance,
    MaintenanceRequest,
    QuarantineCase,
    Terms,
)
from gridctl.model.plans import Gate, Request

if TYPE_CHECKING:
    from gridctl.client.api import Client

#: What each kind of work that can be requested does.
WORKS = {
    "command": "run `renew` from agent.toml",
    "reboot": "collect evidence and reboot",
    "repair": "you do the work and mark it as done",
    "replace": "you replace a part; a serial number must change",
    "none": "only the acceptance test",
}


def maintain(client: "Client", verb: str, **request: Any) -> Maintenance:
    """Send a request about one maintenance."""
    route = routes.SHOW_MAINTENANCE if verb in ("show", "preview") else routes.MAINTAIN
    return client.request(route, MaintenanceRequest(**request), verb=verb)


def maintenances(client: "Client") -> list[Maintenance]:
    """Return all maintenances, oldest first."""
    return client.request(routes.MAINTENANCES, MaintenanceRequest())


def quarantine(client: "Client") -> list[QuarantineCase]:
    """Return the nodes in quarantine."""
    return client.request(routes.QUARANTINED, MaintenanceRequest())


def propose(client: "Client", terms: Terms, replaces: str, who: str, *, preview: bool) -> Maintenance:
    """Plan a maintenance, or the rest of the one that it `replaces`. A preview is not stored."""
    verb = "preview" if preview else "replan" if replaces else "plan"
    return maintain(client, verb, id=replaces, terms=terms, gate=Gate(who=who))


def swap_doubt(client: "Client", plan: Maintenance) -> str:
    """Preview one swap of each job, and return why the first would not be made unattended, or ""."""
    from gridctl.runbook.engine.gates import reasons_against_auto

    nodes = {job: entry.node for entry in reversed(plan.entries) if not entry.blocked for job in entry.jobs}
    for job, node in sorted(nodes.items()):
        try:
            why = reasons_against_auto(client.preview(Request(node=node, job=job, who="")))
        except Refused as error:
            return f"{job} could not be swapped off {node} now: {error}"
        if why:
            return f"{node} would be skipped: a swap of {job} needs an operator ({'; '.join(why)})"
    return ""


def phase_counts(maintenance: Maintenance) -> str:
    """Return how many nodes are in each phase."""
    return ", ".join(
        f"{count} {phase}" for phase, count in Counter(v.phase for v in maintenance.entries).items()
    )


def parse_s(text: str) -> float:
    """Read one of the durations in `Terms`. Raises `ValueError`."""
    if (found_s := 0 if text == "0" else duration.parse_s(text)) > SECONDS_MAX:
        raise ValueError("must not exceed one year")
    return float(found_s)


def _state(_: str, maintenance: Maintenance) -> str:
    return f"{maintenance.id} is {maintenance.state}: {phase_counts(maintenance)}"


def _change(verb: str, key: str, text: str, level: str) -> Verb[Maintenance]:
    def preview(client: "Client", name: str, _: Gate) -> list[str]:
        found = maintain(client, "show", id=name)
        if found.state not in (TRANSITIONS[verb][0] if verb in TRANSITIONS else ("planned",)):
            raise Refused("not-now", f"{name} is {found.state}: there is nothing to {verb}")
        if found.state != "planned":
            return [_state(name, found)]
        nodes, jobs = [v.node for v in found.entries], {job for v in found.entries for job in v.jobs}
        return [
            f"{plural(len(nodes), 'node')} ({join_names(nodes)}) in {found.terms.window}",
            f"work: {WORKS[found.terms.work]}",
            f"jobs whose ranks move: {join_names(jobs) or 'none'}",
            *([f"this ends {found.replaces}"] if found.replaces else []),
            *found.notes,
        ]

    def call(client: "Client", name: str, gate: Gate) -> Maintenance:
        return maintain(client, verb, id=name, gate=gate)

    # A plan is applied only where it is shown.
    views = ("window",) if verb == "apply" else ()
    return Verb(
        verb,
        key,
        "maintenance",
        text,
        level,
        f"maintain {verb} {{name}}",
        call,
        _state,
        preview=preview,
        views=views,
    )


class _MarkDone(Verb[Maintenance]):
    """Its subject is the node, which its command names after the maintenance."""

    def cli_command(self, name: str, entered: Answers) -> str:
        words = map(
            quote, (self.texts(entered)["maintenance"], name, "--yes", "--reason", entered.reason or "...")
        )
        return f"gridctl maintain done {' '.join(words)}"


def _return(client: "Client", name: str, gate: Gate, *, replaced: bool, soak_s: float) -> Maintenance:
    terms = Terms(work="replace" if replaced else "repair", soak_s=soak_s)
    return client.request(routes.QUARANTINE_RETURN, MaintenanceRequest(node=name, terms=terms, gate=gate))


def _case(client: "Client", name: str, _: Gate) -> list[str]:
    """Describe a node's quarantine. The node's own state cannot tell: its agent learns of it later."""
    for case in quarantine(client):
        if case.node == name:
            return [f"in quarantine: {case.reason}", f"{plural(case.attempts, 'attempt')} with this hardware"]
    raise Refused("not-now", f"{name} is not in quarantine")


PLAN: Verb[None] = Verb(
    "maintain",
    "w",
    "node",
    "plan a maintenance window; plan only",
    READ_ONLY,
    "maintain plan --nodes {name}",
    opens="planner {name}",
    together=True,
)
REPAIR: Verb[None] = Verb(
    "repair",
    "R",
    "node",
    "plan a window from now on, in which you repair it; plan only",
    READ_ONLY,
    "maintain plan --nodes {name} --window now+4h --work repair --no-deferred",
    opens="planner repair {name}",
    together=True,
)
REPLAN: Verb[None] = Verb(
    "replan",
    "r",
    "maintenance",
    "plan the remaining nodes again; plan only",
    READ_ONLY,
    "maintain replan {name}",
    opens="planner replan {name}",
)
APPLY = _change("apply", "a", "confirm this schedule, for all its nodes", DISRUPTIVE)
PAUSE = _change("pause", "p", "start no further node; swaps and work in progress finish", REVERSIBLE)
RESUME = _change("resume", "e", "continue with the next node", DISRUPTIVE)
CANCEL = _change("cancel", "x", "end it; nodes whose work has not started return to service", DISRUPTIVE)
DONE = _MarkDone(
    "done",
    "k",
    "node",
    "mark the manual work as done and start the acceptance test",
    DISRUPTIVE,
    "maintain done {name}",
    lambda client, name, gate, maintenance: maintain(client, "done", id=maintenance, node=name, gate=gate),
    _state,
    params=(Param("maintenance", "maintenance"),),
    views=("window",),
)
QUARANTINE: Verb[list[QuarantineCase]] = Verb(
    "quarantine",
    "q",
    "node",
    "keep it out of service until it passes a test; its ranks keep running",
    DISRUPTIVE,
    "quarantine add {name}",
    lambda client, name, gate: client.request(routes.QUARANTINE, MaintenanceRequest(node=name, gate=gate)),
    lambda name, _: f"{name} is in quarantine",
    opens="quarantined",
)
RETURN = Verb(
    "return",
    "Q",
    "node",
    "test the repaired node; it leaves quarantine if it passes",
    DISRUPTIVE,
    "quarantine return {name}",
    _return,
    lambda name, test: f"{test.id} tests {name}",
    params=(
        Param.flag("replaced", "a part was replaced", "--replaced"),
        Param("soak_s", "time under load", "--soak", f"{Terms().soak_s / 60:g}m", parse=parse_s),
    ),
    opens="window {result.id}",
)
RELEASE: Verb[list[QuarantineCase]] = Verb(
    "release",
    "l",
    "node",
    "end its quarantine without a test; it stays cordoned",
    DISRUPTIVE,
    "quarantine release {name}",
    lambda client, name, gate: client.request(
        routes.QUARANTINE_RELEASE, MaintenanceRequest(node=name, gate=gate)
    ),
    lambda name, _: f"{name} is released without a test. To return it to service: gridctl uncordon {name}",
    preview=_case,
)

VERBS: tuple[Verb[Any], ...] = (
    PLAN,
    REPAIR,
    QUARANTINE,
    RETURN,
    RELEASE,
    APPLY,
    DONE,
    PAUSE,
    RESUME,
    REPLAN,
    CANCEL,
)
