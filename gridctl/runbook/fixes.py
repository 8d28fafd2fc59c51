"""Choose the one recommended action of an incident, or of a stalled job. Pure.

It has no opinion of its own. A stalled job gets the first rung of the ladder that is open to it, and a node
what the assessment has chosen, which is what the autopilot does.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from shlex import quote
from typing import Any

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.assess.decide import LEAVING
from gridctl.detect.job import dead_ranks, faults
from gridctl.detect.job.observation import JobObservation
from gridctl.detect.job.silence import countdown
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.cluster.hostlist import compress
from gridctl.model.fleet import GIVEN_UP, Job, JobIndex, Node, Rank, active_ranks, join_names, state_of
from gridctl.model.health.actions import strength
from gridctl.model.incident_kinds import CHECK_NODE, READ_LOG, Advice
from gridctl.model.maintenance import TICKETS
from gridctl.model.policy import Policy
from gridctl.model.recovery import ladder
from gridctl.model.recovery.divergence import DIVERGED, Case
from gridctl.model.recovery.fixes import FOLLOW, NOTHING, OVERDUE_S, PARK, PERSON, WAIT, Fix, Stall
from gridctl.model.recovery.ladder import Fault, RecoveryMethod
from gridctl.model.recovery.quorum import LEFT_OUT, QUORUM_LOST
from gridctl.model.runbooks import (
    EVACUATE_DEVICE,
    FENCE,
    HOT_SWAP,
    RECOVER_NODE,
    RECOVER_RANK,
    RESET,
    RESTART,
)
from gridctl.model.runs import Incident, Run
from gridctl.runbook import advice, divergence, reset
from gridctl.runbook.restart.resizing import allowed_sizes
from gridctl.runbook.swap import shrinking
from gridctl.runbook.swap.spares import choose

_HANG = "silent_hang"
_OF_STALLS = (*dead_ranks.KINDS, ladder.JOB_FAILED, ladder.JOB_HUNG, ladder.NODE_LOST, QUORUM_LOST, _HANG)


@dataclass
class FixInputs:
    """The fleet at one moment."""

    nodes: Mapping[str, Node]
    policy: Policy
    observations: Mapping[str, JobObservation]  #: of the jobs that have a live process
    incidents: Collection[Incident] = ()  #: the open ones
    runs: Collection[Run] = ()  #: the unfinished ones that give way to no other
    is_faulty: Callable[[str], bool] = lambda _: False  #: of a node
    frozen: Callable[[str], Collection[str]] = lambda _: ()  #: the frozen scopes that cover a job
    doubts: Callable[[str], list[str]] = lambda _: []  #: why a stalled job should not simply be recovered
    failures: Callable[[Incident], int] = lambda _: 0  #: how many of its live recoveries have failed
    divergences: Mapping[str, Case] = field(default_factory=dict)  #: by job
    deadlines: Mapping[str, float] = field(default_factory=dict)  #: job -> when the ladder gives it up
    recovering: Collection[str] = ()  #: the jobs for which the ladder needs no person so far
    reported: Collection[str] = ()  #: the jobs whose silence is reported, and so far only suspected
    causes: Mapping[str, str] = field(default_factory=dict)  #: job -> what its open recovery is for
    repairs: Collection[str] = ()  #: the closed incidents whose nodes await repair
    owns: Callable[[str], bool] | None = None  #: whether a job is the asking tenant's; None: no limit
    _fixes: dict[str, tuple[Incident, Fix]] = field(default_factory=dict, init=False)

    @cached_property
    def jobs(self) -> JobIndex:
        return JobIndex(self.nodes.values())

    @cached_property
    def stalls(self) -> dict[str, Stall]:
        """By job, the one that exits first in front."""
        found = (
            _stall(self, name, observed) for name, observed in self.observations.items() if self.may_see(name)
        )
        ordered = sorted(filter(None, found), key=lambda stall: stall.exit_unix_s or float("inf"))
        return {stall.job: stall for stall in ordered}

    @cached_property
    def idle(self) -> list[Node]:
        """The nodes in service that have no process of ours and no known problem, by name."""
        troubled = {incident.node for incident in self.incidents}
        return [
            node
            for name, node in sorted(self.nodes.items())
            if node.status and state_of(node) == "ready"
            if not (active_ranks(node) or node.status.spares or node.status.runners)
            if not (name in troubled or node.attestation_problem or self.is_faulty(name))
        ]

    def may_see(self, job: str) -> bool:
        return self.owns is None or self.owns(job)

    def fix_of(self, incident: Incident) -> Fix:
        """Return the incident's recommended action."""
        known = self._fixes.get(incident.id)
        if known is None or known[0] is not incident:
            known = self._fixes[incident.id] = incident, _of_incident(self, incident)
        return known[1]

    def with_fix(self, incident: Incident) -> Incident:
        """Return the incident with its recommended action, if it is open or its node awaits repair."""
        is_work = incident.state == "open" or incident.id in self.repairs
        return replace(incident, fix=self.fix_of(incident)) if is_work else incident


# ------------------------------------------------------------------------------------------ stalled jobs


def _stall(inputs: FixInputs, name: str, observed: JobObservation) -> Stall | None:
    fault = faults.find(observed, inputs.policy.hangs, early=name in inputs.reported)
    is_stalled = observed.is_stalled and not faults.is_ending(observed)
    own = [i for i in inputs.incidents if i.job == name and i.kind in _OF_STALLS]
    stepped_unix_s = observed.stepped_unix_s
    if not (fault or is_stalled):
        fault = _busy_hang(own, stepped_unix_s)
    if not (fault or is_stalled) or faults.is_cancelled(observed):
        return None
    node = fault.node if fault else ""
    fix = _obstacle(inputs, name) or _of_stall(inputs, name, observed, fault)
    if fix.plans:
        fix = replace(fix, text=_unless_a_person_acts(inputs, name, fault, observed.now_unix_s) + fix.text)
    if fault and fault.kind == "stopped" and fix.action != FOLLOW:
        fix = replace(fix, hint=_to_continue(node, _stopped_pid(observed, fault.rank)))
    exit_unix_s = _exit_of(observed, inputs.deadlines.get(name, 0.0))
    unknown = (
        "too few replicas are left" if observed.job and observed.job.quorum else "the cause is not known yet"
    )
    # A run removes the first symptom, and leaves only its consequences to be seen.
    repaired = inputs.causes.get(name) if fix.action == FOLLOW else None
    return Stall(
        job=name,
        cause=repaired or (fault.text if fault else unknown),
        fix=_about(fix, min(own, key=lambda i: i.node != node).id if own else "", name),
        node=node,
        since_unix_s=round(stepped_unix_s or (fault.since_unix_s if fault else observed.now_unix_s)),
        exit_unix_s=round(exit_unix_s),
        auto_off=not inputs.policy.auto and fix.action != FOLLOW,
    )


def _unless_a_person_acts(inputs: FixInputs, job: str, fault: Fault | None, now_unix_s: float) -> str:
    """Return what gridctl does by itself, as the words before those of the fix."""
    if fault and job in inputs.reported:
        return f"{countdown(fault, now_unix_s, is_armed=bool(inputs.policy.auto))}; to act now, "
    return "gridctl is recovering it; to step in, " if job in inputs.recovering else ""


def _stopped_pid(observed: JobObservation, number: int) -> int:
    """Return 0 if only a runner has seen it: any of the processes below that may be the stopped one."""
    return next((rank.pid for rank in observed.ranks if rank.rank == number and rank.stopped_unix_s), 0)


def _to_continue(node: str, pid: int) -> str:
    which = "" if pid else "; `ps -eo pid,stat,args` shows it in state T"
    return f"`kill -CONT {pid or 'PID'}` on {node} also resumes the stopped process{which}"


def _busy_hang(incidents: list[Incident], stepped_unix_s: float) -> Fault | None:
    """Return the hang that the watchdog has found, unless a step was finished since."""
    opened = next((i for i in incidents if i.kind == _HANG and 0 < stepped_unix_s < i.opened_unix_s), None)
    text = "no rank finishes a step, although its GPUs are busy"
    return Fault(kind="hang", text=text, since_unix_s=opened.opened_unix_s) if opened else None


def _exit_of(observed: JobObservation, deadline_unix_s: float) -> float:
    """Return when the job is given up or its first process stops waiting; 0 if that is unknown."""
    # An end that is overdue is still being tried.
    ends_unix_s = [max(deadline_unix_s, observed.now_unix_s - 1)] if deadline_unix_s else []
    for rank in observed.ranks:
        if rank.state == "standing" and (until_unix_s := rank.protection.waits_until_unix_s):
            ends_unix_s.append(until_unix_s - observed.nodes[rank.node].skew_s)
    for runner in observed.holders.values():
        if runner.answers and runner.of.state in ("failed", "stopped"):
            ends_unix_s.append(runner.local(runner.of.changed_unix_s) + runner.of.hold_s)
    first_unix_s = min(ends_unix_s, default=0.0)
    return 0.0 if observed.now_unix_s > first_unix_s + OVERDUE_S else first_unix_s


def _obstacle(inputs: FixInputs, job: str) -> Fix | None:
    """Return what comes before any new plan for a job: its run, or a freeze."""
    if run := next((run for run in inputs.runs if run.job == job), None):
        return fix_of_run(run)
    if scopes := sorted(inputs.frozen(job)):
        text = f"{scopes[0]} is frozen; ask whoever froze it, then thaw it"
        return Fix(
            action=PERSON, text=text, command="gridctl thaw" + (f" {quote(job)}" if scopes[0] == job else "")
        )
    return None


def fix_of_run(run: Run) -> Fix:
    """Return what to do about an unfinished run."""
    if run.state in ("held", "interrupted"):
        text = f"run {run.id} is {run.state}; read why, then resume it or roll it back"
        return Fix(action=PERSON, text=text, command=f"gridctl run show {run.id}", run=run.id)
    text = f"wait for run {run.id}, which is under way"
    return Fix(action=FOLLOW, text=text, command=f"gridctl run attach {run.id}", run=run.id)


def _of_stall(inputs: FixInputs, name: str, observed: JobObservation, fault: Fault | None) -> Fix:
    if observed.job and observed.job.quorum:
        return _of_replicas(inputs, observed.job)
    if fault is None:
        return Fix(action=WAIT, text="wait a few seconds: the cause is not known yet")
    if doubts := inputs.doubts(name):
        return Fix(
            action=PERSON, text=f"{doubts[0]}; to go on anyway", command=f"gridctl recover rank {quote(name)}"
        )
    rungs = list(_rungs(inputs, name, observed, fault))
    if sum(inputs.failures(i) for i in inputs.incidents if i.job == name and i.kind in _OF_STALLS) > 1:
        rungs.sort(key=lambda fix: fix.action != RESTART)  # once it may have been the spare
    if possible := [fix for fix in rungs if fix.plans]:
        then = next((fix for fix in possible[1:] if fix.action == RESTART), None)
        return replace(possible[0], otherwise=None if possible[0].action in (FENCE, RESTART) else then)
    text = "end the job and start it again; it cannot wait for a rank, and has no --max-restarts"
    if fault.kind == "stopped":
        text = f"continue the process of rank {fault.rank} on {fault.node} (kill -CONT), or {text}"
    return rungs[0] if rungs else Fix(action=PERSON, text=text)


def _rungs(inputs: FixInputs, name: str, observed: JobObservation, fault: Fault) -> Iterator[Fix]:
    """Yield for each of the ladder's methods its plan, or what a person must do to open it."""
    job, node = observed.job, fault.node
    is_lost = fault.kind == "lost" and not observed.nodes[node].reachable
    leaves = node if is_lost or (node and inputs.is_faulty(node)) else ""
    dead = [r for r in observed.ranks if r.state in GIVEN_UP or (r.node == node and fault.kind == "lost")]
    for method in faults.methods(fault, observed):
        if method is RecoveryMethod.FENCE:
            how = f"stop waiting for {node}" if is_lost else f"kill the frozen rank {fault.rank} on {node}"
            yield Fix(action=FENCE, text=f"{how}, then replace it", job=name, node=node, rank=fault.rank)
        elif method is RecoveryMethod.RESTART:
            yield from _restart(inputs, name, observed, leaves)
        elif method is RecoveryMethod.SMALLER and is_lost:
            yield from _smaller(name, observed)
        elif (
            method is RecoveryMethod.SHRINK and is_lost and job
        ):  # on a node that answers, a spare can be parked
            staying = [rank for rank in job.ranks if rank not in dead]
            if not any(blocker.fatal for blocker in shrinking.blockers(job, staying, inputs.policy)):
                text = f"no spare is usable; treat {node} as dead, and go on without {_named(dead)}"
                yield Fix(action=RECOVER_NODE, text=text, job=name, node=node, assume_dead=True, shrink=True)
        elif method is RecoveryMethod.LIVE and job:
            yield _live(inputs, job, dead, leaves, is_lost=is_lost)


def _live(inputs: FixInputs, job: Job, dead: list[Rank], leaves: str, *, is_lost: bool) -> Fix:
    if not dead:
        return Fix(action=RECOVER_RANK, text="connect its ranks again", job=job.name)
    if leaves and _has_spares(inputs, job, dead, same_node=False):
        text = f"treat {leaves} as dead, and move {_named(dead)} to a spare"
        text = text if is_lost else f"move {_named(dead)} off the faulty {leaves}, to a spare"
        return Fix(action=RECOVER_NODE, text=text, job=job.name, node=leaves, assume_dead=is_lost)
    if not is_lost and _has_spares(inputs, job, dead, same_node=True):
        return Fix(action=RECOVER_RANK, text=f"replace {_named(dead)} with a spare", job=job.name)
    return _park(inputs, job, [len(r.gpus) for r in dead], also_on="" if leaves else dead[0].node)


def _restart(inputs: FixInputs, name: str, observed: JobObservation, leaves: str) -> Iterator[Fix]:
    if (launch := observed.launch) is None:
        return
    here = [runner for runner in launch.holders.values() if runner.node.name == leaves]
    parked = [
        s
        for n in inputs.nodes.values()
        if n.reachable and n.status and n.name != leaves
        for s in n.status.spares
    ]
    if len(parked) < len(here) and not observed.nodes[leaves].reachable:
        yield _park(inputs, observed.job, [len(runner.gpus) for runner in here])
        return
    if not 0 < len(here) <= len(parked):  # a doubtful node is better than none
        leaves = ""
    text = f"restart {name} from its checkpoint" + (f", without {leaves}" if leaves else "")
    without = leaves if leaves and observed.nodes[leaves].reachable else ""  # a lost node is left anyway
    yield Fix(action=RESTART, text=text, job=name, node=without, at_once=True)


def _smaller(name: str, observed: JobObservation) -> Iterator[Fix]:
    if (launch := observed.launch) is None:
        return
    if ranks := next((one for one in allowed_sizes(launch) if one <= len(launch.answering)), 0):
        text = f"restart {name} from its checkpoint, on {ranks} of its {plural(launch.world_size, 'rank')}"
        yield Fix(action=RESTART, text=text, job=name, at_once=True, shrink=True)


def _of_replicas(inputs: FixInputs, job: Job) -> Fix:
    out = [rank for rank in job.ranks if job.quorum and job.quorum.leaves_out(rank.rank)]
    if not out:
        return Fix(action=WAIT, text=f"wait a few seconds: no replica of {job.name} is known to be left out")
    silent = next((rank.node for rank in out if rank.state == "unknown"), "")
    first = [
        r for r in out if job.quorum and job.quorum.replica_of(r.rank) == job.quorum.replica_of(out[0].rank)
    ]
    hint = next((_to_continue(r.node, r.pid) for r in first if r.stopped_unix_s and not silent), "")
    if not _has_spares(inputs, job, first, same_node=not silent):
        return replace(_park(inputs, job, [len(r.gpus) for r in first]), hint=hint)
    return Fix(action=RECOVER_RANK, text=f"replace {_named(first)} with a spare", job=job.name, hint=hint)


def _has_spares(inputs: FixInputs, job: Job, ranks: list[Rank], *, same_node: bool) -> bool:
    source, nodes = inputs.nodes[ranks[0].node], inputs.nodes
    chosen = choose(ranks, source, nodes, inputs.policy, allow_same_node=same_node, tenant=job.tenant)
    return len(chosen.spares) >= len(ranks)


def _park(inputs: FixInputs, job: Job | None, gpus: list[int], also_on: str = "") -> Fix:
    """`gpus`: how many each missing spare needs. A tenant is told only of its own nodes."""
    tenant = job.tenant if job else ""
    tenants = {tenant} - {""} if inputs.owns else {tenant, ""}
    taken = {rank.node for rank in job.ranks} if job else set()
    fitting = (
        f"the idle node {node.name}"
        for node in inputs.idle
        if node.tenant in tenants and node.name not in taken and node.status and node.status.gpus >= sum(gpus)
    )
    where = " or ".join(filter(None, (also_on, next(fitting, "a free node"))))
    text = f"no spare is usable; park {plural(len(gpus), 'spare')} on {where}"
    return Fix(action=PERSON, text=text, command=PARK)


def _named(ranks: list[Rank]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {join_names(str(rank.rank) for rank in ranks)}"


def _about(fix: Fix, incident: str, name: str) -> Fix:
    """Attach a fix to its incident. `name` is what its command names."""
    command = f"gridctl fix {quote(name)}" if fix.plans else fix.command
    otherwise = fix.otherwise and _about(fix.otherwise, incident, name)
    return replace(fix, incident=incident, command=command, otherwise=otherwise)


# --------------------------------------------------------------------------------------------- incidents


def _of_incident(inputs: FixInputs, incident: Incident) -> Fix:
    if incident.state != "open" and incident.id in inputs.repairs:
        return _of_broken_node(inputs, incident)
    if incident.state != "open":
        return Fix(action=NOTHING, text="nothing to do: it is closed", incident=incident.id)
    for stall in inputs.stalls.values():
        is_there = incident.node and stall.node == incident.node and incident.kind not in TICKETS
        if is_there or (incident.job == stall.job and incident.kind != ladder.SCRIPT_FAILED):
            return stall.fix
    run = next((run for run in inputs.runs if run.id in incident.runs), None)
    fix = fix_of_run(run) if run else _by_kind(inputs, incident) or _of_node(inputs, incident)
    if fix.job in inputs.stalls:  # its ranks cannot move before it trains again
        return inputs.stalls[fix.job].fix
    return _about((fix.plans and fix.job and _obstacle(inputs, fix.job)) or fix, incident.id, incident.id)


def _of_broken_node(inputs: FixInputs, incident: Incident) -> Fix:
    """Return the way back for a node that its jobs have left. Only a person can repair it."""
    node = quote(incident.node)
    test = f"`gridctl quarantine add {node}`, then `gridctl quarantine return {node}`"
    if not inputs.is_faulty(incident.node):
        return Fix(
            action=PERSON,
            text=f"{incident.node} shows no fault now, but is still cordoned; return it to service",
            command=f"gridctl uncordon {node}",
            hint=f"test it under load first: {test}",
            incident=incident.id,
        )
    remedy = advice.BY_ACTION.get(str(_strongest(incident)["action"]), advice.READ_FINDINGS)
    return Fix(
        action=PERSON,
        text=f"{incident.node} is still faulty: {_advised(remedy, incident).text}, or send it for repair"
        " with this summary",
        command=f"gridctl incident report {quote(incident.id)} --ticket",
        hint=f"once it is repaired, test and return it: {test}; `gridctl uncordon {node}` skips the test",
        incident=incident.id,
    )


def _by_kind(inputs: FixInputs, incident: Incident) -> Fix | None:
    kind = incident.kind
    if kind in advice.BY_KIND and not incident.decision.get("preempt_job"):
        return _advised(advice.BY_KIND[kind], incident)
    if incident.members:
        text = f"look for what {compress(incident.nodes) or 'these jobs'} share, then fix each member"
        return Fix(action=PERSON, text=text, command="gridctl incidents --members")
    if kind == "manual":
        return Fix(action=NOTHING, text="nothing to do: it closes when its plan is applied, or expires")
    if kind == NODE_DRAINED:
        return _move(inputs, incident) or Fix(action=NOTHING, text=f"nothing to do: {incident.node} is empty")
    if kind in (*_OF_STALLS, LEFT_OUT):
        job = inputs.jobs.get(incident.job)
        if kind == LEFT_OUT and job and job.quorum and job.quorum.left_out:
            return _of_replicas(inputs, job)
        if incident.job not in inputs.observations:
            return _advised(advice.REPLACE_NODE if kind == ladder.NODE_LOST else READ_LOG, incident)
        if incident.job in inputs.recovering:  # its incident still says that it is stalled
            text = f"wait: {incident.job} has its ranks again, and gridctl watches whether it makes progress"
            return Fix(action=WAIT, text=text)
        if not incident.decision.get("preempt_job"):
            return Fix(action=NOTHING, text=f"nothing to do: {incident.job} is not stalled now")
    return None


def _of_node(inputs: FixInputs, incident: Incident) -> Fix:
    node, choice = inputs.nodes.get(incident.node), incident.choice
    if node and not node.reachable:
        return _advised(CHECK_NODE, incident)
    wanted = choice.get("wanted") or incident.decision.get("decision")
    if wanted in LEAVING and choice.get("action") == "watch":  # somebody holds the node
        return Fix(action=PERSON, text=str(next(iter(choice.get("why", ())), "ask whoever holds the node")))
    if wanted in LEAVING and (fix := _move(inputs, incident)):
        return fix
    if incident.kind in DIVERGED:
        return _of_divergence(inputs, incident)
    return _repair(inputs, incident, node)


def _move(inputs: FixInputs, incident: Incident) -> Fix | None:
    """Return the swap of the first job on the node; None if no rank is there."""
    node = inputs.nodes.get(incident.node)
    names = sorted({rank.job for rank in active_ranks(node)}) if node else []
    if not names:
        return None
    own = sorted(filter(inputs.may_see, names), key=lambda name: name != incident.job)
    if not own or (job := inputs.jobs.get(own[0])) is None:
        return Fix(action=NOTHING, text=f"nothing to do: no job of yours runs on {incident.node}")
    ranks = [rank for rank in job.ranks if rank.node == incident.node]
    fix = Fix(action=HOT_SWAP, text=f"move {job.name} off {incident.node}", job=job.name, node=incident.node)
    device = str(incident.decision.get("device", ""))
    if incident.choice.get("action") == "evacuate_device" and device.startswith("gpu:"):
        text = f"move {job.name} off {device} of {incident.node}"
        return replace(fix, action=EVACUATE_DEVICE, text=text, devices=[device])
    if (
        incident.choice.get("action") in LEAVING
        or not ranks
        or job.sizes
        or _has_spares(inputs, job, ranks, same_node=False)
    ):
        return fix
    return replace(_park(inputs, job, [len(r.gpus) for r in ranks]), job=job.name)


def _of_divergence(inputs: FixInputs, incident: Incident) -> Fix:
    """Unless the ranks have told the last good step, only a person can."""
    node = inputs.nodes.get(incident.node)
    names = [incident.job] if incident.job else [rank.job for rank in active_ranks(node)] if node else []
    if (job := next(filter(None, map(inputs.jobs.get, filter(inputs.may_see, names))), None)) is None:
        return Fix(
            action=PERSON,
            text="start the job again from before its loss went wrong; if it never was finite,"
            " fix the script or its data",
        )
    if case := inputs.divergences.get(job.name):
        observed = inputs.observations.get(job.name)
        return divergence.fix_of(case, job, can_restart=bool(observed and observed.launch))
    text = f"unless the loss of {job.name} comes back, return to a"
    if job.replication:
        command = f"gridctl recover rollback {quote(job.name)} --step STEP"
        return Fix(action=PERSON, text=f"{text} snapshot from before it went wrong", command=command)
    return Fix(
        action=PERSON, text=f"{text} checkpoint from before it went wrong", command="gridctl checkpoint list"
    )


def _strongest(incident: Incident) -> dict[str, Any]:
    """Return the decision or finding that asks for the strongest action."""
    found = [
        f
        for f in (incident.decision, *incident.findings)
        if f.get("action") and f.get("type") != "suppressed"
    ]
    return max(found, key=lambda f: strength(str(f["action"])), default={"action": "manual_review"})


def _repair(inputs: FixInputs, incident: Incident, node: Node | None) -> Fix:
    """Return what the strongest finding asks for. gridctl itself can only reset an idle node."""
    worst = _strongest(incident)
    action, device = str(worst["action"]), str(worst.get("device", ""))
    if action in ("none", "observe"):
        return Fix(action=NOTHING, text="nothing to do but watch it")
    fix = _advised(advice.BY_ACTION.get(action, advice.READ_FINDINGS), incident)
    if node is None or node.status is None or strength(action) < strength("defer_reset_to_window"):
        return fix
    command = reset.command_for(action, node.name, device)
    if active_ranks(node):
        return replace(fix, text=f"once no job runs there, {fix.text}", command=command or fix.command)
    if node.status.quarantined and not command:
        return replace(
            fix,
            command=f"gridctl quarantine return {quote(node.name)}",
            text=f"{fix.text}, then have it tested",
        )
    devices = [] if action == reset.REBOOT else [device]
    if not command or inputs.owns or ("gpu" if devices else "reboot") not in node.status.resets:
        return fix
    if blocker := next(reset.process_blockers(node), None):
        return replace(fix, text=f"{blocker.text}; then {fix.text}", command=command)
    return Fix(
        action=RESET,
        text=f"reset {device} of {node.name}" if devices else fix.text,
        node=node.name,
        devices=devices,
    )


def _advised(found: Advice, incident: Incident) -> Fix:
    text, command = found
    names = {"node": incident.node, "job": incident.job, "id": incident.id}
    return Fix(
        action=PERSON,
        text=text.format(id=incident.id, node=incident.node or "the nodes", job=incident.job or "the job"),
        command=command.format(**{key: quote(name or key.upper()) for key, name in names.items()}),
    )
