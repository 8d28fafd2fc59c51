"""The action that plans whatever is recommended for an incident, a job or a node."""

from dataclasses import replace
from shlex import quote
from typing import TYPE_CHECKING

from gridctl.actions.planning import planned
from gridctl.client.queries import repairs_of, stalls_of
from gridctl.errors import Refused, UsageError
from gridctl.model.display.live import FleetPicture, IncidentRow
from gridctl.model.display.rows import incident_row
from gridctl.model.fleet import ACTIVE_STATES, Job, Node, join_names, state_of
from gridctl.model.plans import Gate, Request
from gridctl.model.recovery.fixes import FOLLOW, NOTHING, PERSON, WAIT, Fix, Stall
from gridctl.model.runs import Incident

if TYPE_CHECKING:
    from gridctl.client.api import Client
    from gridctl.common.job_folder import JobFolder

_KINDS = ("incident", "job", "node")
#: Refusals of a live recovery that trying again will not change.
_FOR_GOOD = ("state-lost", "not-possible", "no-survivor", "no-spare", "agent-code-differs", "rank-silent")
_LISTED_MAX = 8


def fixes_for(
    kind: str, name: str, nodes: list[str], stalls: list[Stall], rows: list[IncidentRow]
) -> list[Fix]:
    """Return the different fixes of a subject, most pressing first. `nodes`: those of a job."""
    if first := [stall.fix for stall in stalls if name == {"job": stall.job, "node": stall.node}.get(kind)]:
        return first
    found: dict[str, Fix] = {}
    for row in rows:
        if row.fix is None or row.state != "open":
            continue
        is_of_job = name in (row.job, row.fix.job) or (row.node in nodes and not (row.job or row.fix.job))
        if {"incident": row.id == name, "node": row.node == name, "job": is_of_job}[kind]:
            found.setdefault(row.fix.text, row.fix)
    order = {FOLLOW: 0, PERSON: 2, WAIT: 3, NOTHING: 4}
    return sorted(found.values(), key=lambda fix: order.get(fix.action, 1))


def shown_fix(picture: FleetPicture, kind: str, name: str) -> Fix | None:
    """Return the most pressing fix that the console knows for a subject."""
    nodes = next((job.nodes for job in picture.jobs if job.name == name), [])
    found = fixes_for(kind, name, nodes, picture.stalls, picture.incidents) if kind in _KINDS else []
    return next(iter(found), None)


def find_fixes(client: "Client", subject: str) -> list[Fix]:
    """Return at least one fix for NAME or KIND/NAME, most pressing first. Raises `GridctlError`."""
    jobs = {job.name: job for job in client.view("jobs", Job)}
    stalls, incidents = stalls_of(client), client.view("open-incidents", Incident)
    by_name = {node.name: node for node in client.view("judged-nodes", Node)}
    known = {
        "incident": {incident.id for incident in incidents},
        "job": {*jobs, *(stall.job for stall in stalls), *(incident.job for incident in incidents)} - {""},
        "node": set(by_name),
    }
    if (folder := client.home.job) and subject == folder.name and subject not in known["job"]:
        return [_of_launched_job(folder)]
    kind, name = _resolve(subject, known)
    if name not in known[kind]:
        closed = client.get("incident", name, Incident)
        return [closed.fix or Fix(action=NOTHING, text="nothing to do: it is closed", incident=name)]
    job = jobs.get(name) if kind == "job" else None
    nodes = [rank.node for rank in job.ranks] if job else []
    found = fixes_for(kind, name, nodes, stalls, list(map(incident_row, incidents)))
    if found and found[0].action != NOTHING:
        return found
    if fix := _unsettled(name, job, jobs, stalls):
        return [fix]
    if kind == "node" and (fix := _of_repair(client, name)):
        return [fix, *found]
    return found or [_without_incident(name, by_name[name] if kind == "node" else None)]


def _of_launched_job(folder: "JobFolder") -> Fix:
    """Return the fix of a job that its controller does not see, because it has ended or is starting."""
    from gridctl.client import folder_jobs

    job = folder_jobs.current(folder)
    text = f"{job.name} is {job.state}" + (f": {job.why}" if job.why else "")
    if job.continue_line:
        return Fix(action=PERSON, text=text, command=job.continue_line)
    return Fix(action=WAIT if job.is_running else NOTHING, text=text)


def _of_repair(client: "Client", node: str) -> Fix | None:
    """Return the fix of the closed incident after which the node awaits repair, if it does."""
    incident = next((repair.incident for repair in repairs_of(client) if repair.node == node), "")
    return client.get("incident", incident, Incident).fix if incident else None


def _without_incident(name: str, node: Node | None) -> Fix:
    """An incident closes once the ranks have left, which does not repair the node."""
    text = f"nothing to do: {name} has no open incident"
    if node is None:
        return Fix(action=NOTHING, text=text)
    state = state_of(node)
    if state == "unreachable":
        text = f"{name} does not answer: check its power, its network and its agent"
        return Fix(action=PERSON, text=text, command=f"gridctl nodes {quote(name)}")
    way_back = {"cordoned": "uncordon", "quarantined": "quarantine return"}.get(state)
    command = f"gridctl {way_back or 'nodes'} {quote(name)}"
    if node.verdict == "faulty":
        text = f"{name} is still faulty ({join_names(node.findings) or 'cause unknown'}): have it repaired"
        return Fix(
            action=PERSON, text=text + (", then return it to service" if way_back else ""), command=command
        )
    if way_back:
        return Fix(action=NOTHING, text=f"{text}, but is {state}; to return it to service", command=command)
    return Fix(action=NOTHING, text=text)


def _unsettled(name: str, job: Job | None, jobs: dict[str, Job], stalls: list[Stall]) -> Fix | None:
    """Keep "nothing to do" from being said of a job that does not train, or of its node."""
    if job is None:
        here = (s for s in stalls if s.job in jobs and any(r.node == name for r in jobs[s.job].ranks))
        if stall := next(here, None):
            text = f"{stall.job} is stalled, but not by {name}"
            return Fix(action=PERSON, text=text, command=f"gridctl fix {stall.job}")
    elif job.state == "resuming":
        return Fix(
            action=PERSON, text="it waits for a checkpoint", command=f"gridctl checkpoint restore {name}"
        )
    elif job.state != "training" and any(rank.state in (*ACTIVE_STATES, "unknown") for rank in job.ranks):
        text = f"not all ranks of {name} are known to train, and the cause is not known yet"
        return Fix(action=WAIT, text=text, command=f"gridctl jobs {name}")
    return None


def _resolve(subject: str, known: dict[str, set[str]]) -> tuple[str, str]:
    prefix, _, rest = subject.partition("/")
    kinds, name = ((prefix,), rest) if prefix in _KINDS and rest else (_KINDS, subject)
    found = [kind for kind in kinds if name in known[kind]]
    if found[1:]:
        raise UsageError(f"{name} is ambiguous: write {' or '.join(f'{kind}/{name}' for kind in found)}")
    if found or ("incident" in kinds and name.startswith("i-")):
        return next(iter(found), "incident"), name
    text = f"no {' or '.join(kinds)} is named {name[:80]!a}; see `gridctl incidents`, `jobs` and `nodes`"
    raise Refused("unknown-name", text)


def the_one(subject: str, fixes: list[Fix]) -> Fix:
    """Return the most pressing fix. Raises `Refused` if there are several plans to choose from."""
    if fixes[0].plans and (plans := [fix for fix in fixes if fix.plans])[1:]:
        listed = "; ".join(fix.line for fix in plans[:_LISTED_MAX])
        raise Refused("bad-request", f"{subject} needs {len(plans)} fixes, so choose one. {listed}")
    return fixes[0]


def open_rung(client: "Client", fix: Fix, who: str) -> tuple[Fix, str]:
    """Return the fix; or the next rung and why, if the planner refuses it for good."""
    if fix.otherwise:
        try:
            client.preview(fix.request(who))
        except Refused as error:
            if error.code in _FOR_GOOD:
                return fix.otherwise, error.text
    return fix, ""


def _request(client: "Client", name: str, gate: Gate) -> Request:
    fix = the_one(name, find_fixes(client, name))
    if not fix.plans:
        raise Refused("not-possible", fix.line)
    return open_rung(client, fix, gate.who)[0].request(gate.who)


FIX = planned("fix", "F", "incident", "do what is recommended", "fix {name} --dry-run", _request)
VERBS = tuple(replace(FIX, on=kind) for kind in _KINDS)
