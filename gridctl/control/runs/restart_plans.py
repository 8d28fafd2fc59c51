"""Build the plan of a restart, also in place of a swap that cannot move a job live."""

import contextlib

from msgspec.structs import replace

from gridagent.wire import LaunchSpec, Protection, levels
from gridagent.wire.rulings import PASSING_GROUNDS, Evidence
from gridagent.wire.runner import runner_of
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.polling.inventory import awaits_test
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.runs.loans import check_lent
from gridctl.control.runs.plan_inputs import Builder, Inputs, snapshot_copies
from gridctl.errors import Refused
from gridctl.journal.recoveries import LadderRecovery
from gridctl.model.display.live import Saved
from gridctl.model.fleet import Job, JobIndex, join_names
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.recovery.checkpoints import Catalog
from gridctl.model.recovery.launches import Launch, Runner, launches
from gridctl.model.runbooks import RESTART
from gridctl.ports.agents import AgentRefused, Agents
from gridctl.runbook.drains.proposals import adapt_to_drain
from gridctl.runbook.engine import gates
from gridctl.runbook.restart import conversion, giving_up, resizing
from gridctl.runbook.restart.lost_work import Resume, resume_before, resume_converted, resume_of
from gridctl.runbook.restart.placement import Fleet, Placement, place
from gridctl.runbook.restart.plan import Restart

#: Refusals of a live swap that lie in the script, so that a restart is the next best thing.
NOT_LIVE = ("not-possible", "no-survivor", "agent-code-differs", "file-limit")


def launch_on(inputs: Inputs, request: Request) -> Launch | None:
    """Return the launch that a request to replace ranks is about, if its job has one."""
    found = [
        launch
        for launch in launches(inputs.nodes.values()).values()
        if request.job in ("", launch.job)
        if not request.node or any(runner.node.name == request.node for runner in launch.holders.values())
    ]
    return found[0] if len(found) == 1 else None


async def plan_restart(inputs: Inputs, request: Request) -> Plan:
    """Start a job again, without the request's node or devices if it names any."""
    fleet, nodes, now_unix_s = inputs.fleet, inputs.nodes, inputs.fleet.clock.unix_s()
    _check_nodes(inputs, request)
    job = JobIndex(nodes.values()).get(request.job)
    launch = _launch(inputs, request, job)
    stalled = _is_stalled(launch, job) or request.job in fleet.state.recoveries.open
    recovery = fleet.state.recoveries.open.get(launch.job)
    ranks = recovery.ranks_before_growth if recovery else 0
    placement = _place(
        request,
        replace(launch, world_size=ranks or launch.world_size),
        _fleet_for(inputs, launch, job, now_unix_s),
    )
    check_lent(launch.job, placement.spares.values(), preview=inputs.preview)
    lowering = (recovery and recovery.lowering) or launch.lowering
    saved, catalog = await _loadable(
        fleet, launch, job, lowering.level if lowering else _loaded_level(launch)
    )
    if request.before_step >= 0:
        resume = resume_before(request.before_step, launch, job, catalog, now_unix_s)
    else:
        resume = resume_of(launch, job, catalog, saved, now_unix_s, waits=not (stalled or request.at_once))
        if job and placement.world_size != launch.world_size and not request.at_once:
            resume = await _from_snapshots(inputs, job, resume, catalog)
    if recovery and not resume.ours:
        resume = replace(resume, gives_up=await _why_gives_up(fleet, recovery, launch, job, saved))
    skips = (job and job.skips) or fleet.state.divergences.skips(launch.job, launch.launched_unix_s)
    spec = await _spec(fleet.agents, launch) if placement.spares else None
    known = fleet.state.incidents.open_for(request.node, launch.job) if request.node else None
    incident = request.incident or (
        recovery.incident if recovery else known.id if known else fleet.state.new_id("i")
    )
    counts = stalled and not (recovery and (recovery.fault.is_outage or recovery.lowering))
    restart = Restart(
        request,
        _with_unseen_attempts(fleet, launch),
        job,
        placement,
        resume,
        nodes,
        skips,
        stalled=stalled,
        counts=counts,
        lowering=lowering,
        evidence=_passing_evidence(recovery, launch, job) if request.who == PROPOSER else None,
        gone=fleet.role.lost_nodes(),
    )
    plan = restart.plan(spec, fleet.policy, (fleet.state.new_id("p"), incident), now_unix_s)
    return gates.with_digest(adapt_to_drain(plan, fleet.state.incidents.get(incident)))


def _with_unseen_attempts(fleet: KnownFleet, launch: Launch) -> Launch:
    """Count the restarts that only lost nodes know of. Their ranks give way to a later attempt alone."""
    launch = replace(launch, attempt=max(launch.attempt, fleet.role.newest_attempt()))
    if any(runner.answers for runner in launch.holders.values()):
        return launch
    runs = (run for run in fleet.state.runs_of(launch.job) if run.started_unix_s > launch.launched_unix_s)
    # A restart that has stopped the ranks has used its number, even if it did not finish.
    begun = (fleet.state.runs[run.id][1].started for run in runs if run.plan.runbook == RESTART)
    restarts = sum("stop" in steps for steps in begun)
    return replace(launch, attempt=max(launch.attempt, restarts))


def _passing_evidence(recovery: LadderRecovery | None, launch: Launch, job: Job | None) -> Evidence | None:
    """Return the evidence of the job's trouble if that may still pass, since all its ranks live."""
    evidence = recovery.fault.evidence if recovery else None
    has_exit = any(
        r.node.reachable and (r.of.gone or r.of.state != "running") for r in launch.holders.values()
    )
    if (
        evidence is None
        or evidence.ground not in PASSING_GROUNDS
        or has_exit
        or (job and job.state == "standing")
    ):
        return None
    return replace(evidence, wait=None)


async def _loadable(
    fleet: FleetState, launch: Launch, job: Job | None, level: str
) -> tuple[Saved | None, Catalog]:
    """Return the journal's newest checkpoint and gridctl's own ones, as far as ranks at `level` load them."""
    saved = fleet.state.saved.get(launch.job)
    if not launch.loads_our_checkpoints(level):
        return saved if saved and saved.state == "told" else None, Catalog([])
    may_have_ours = saved or (job and not job.sessionless) or launch.resumes
    return saved, await fleet.catalogs.of(launch.job) if may_have_ours else Catalog([])


async def _why_gives_up(
    fleet: FleetState, recovery: LadderRecovery, launch: Launch, job: Job | None, saved: Saved | None
) -> str:
    """Return why a restart that loads none of gridctl's checkpoints is left to a person; or ""."""
    if recovery.lowering and recovery.lowering.level == levels.RESTART:
        _, catalog = await _loadable(fleet, launch, job, levels.CHECKPOINT)
        return giving_up.why_not_step_down(launch, job, catalog)
    return "" if saved or launch.checkpoint_unix_s else giving_up.why_not_begin_again(launch, job)


def _loaded_level(launch: Launch) -> str:
    """Return the level that the job's ranks have chosen, or else the highest that they may."""
    return levels.lowest(launch.allowed_level, *(level.report.loaded for level in launch.levels))


async def _from_snapshots(inputs: Inputs, job: Job, resume: Resume, catalog: Catalog) -> Resume:
    """Return a resume from the job's snapshots if that loses less than `resume`."""
    if job.replication is None or resume.saves or not resume.ours or _has_tried_restart(inputs.fleet, job):
        return resume
    copies = await snapshot_copies(inputs.fleet.ops, job, job.replication.series, inputs.nodes)
    # A checkpoint that the lost ranks did not finish has the name that the new one would get.
    taken = {one.step for one in catalog.checkpoints if one.epoch == job.epoch}
    copies = [copy for copy in copies if copy.snapshot.step not in taken]
    found = conversion.choose(job, copies, inputs.nodes, resume.step, inputs.fleet.clock.unix_s())
    return resume_converted(found, job) if found else resume


def _has_tried_restart(fleet: FleetState, job: Job) -> bool:
    """If a conversion has made the ladder's first restart fail, the next one does without."""
    recovery = fleet.state.recoveries.open.get(job.name)
    return recovery is not None and any(rung == RESTART for rung, _ in recovery.tried)


def _check_nodes(inputs: Inputs, request: Request) -> None:
    for name in filter(None, (request.node, request.to)):
        if name not in inputs.nodes:
            known = join_names(inputs.nodes) or "none"
            raise Refused("unknown-node", f"the fleet has no node {name}; it has {known}")


def _fleet_for(inputs: Inputs, launch: Launch, job: Job | None, now_unix_s: float) -> Fleet:
    """Return what the placement of this job's ranks needs to know of the fleet."""
    fleet = inputs.fleet
    has_spares = {name for name, node in inputs.nodes.items() if node.status and node.status.spares}
    used = has_spares | {runner.node.name for runner in launch.runners}
    recovery = fleet.state.recoveries.open.get(launch.job)
    doubted = {recovery.doubted} if recovery and recovery.doubted else set()
    tested = fleet.state.maintenance
    slow = tested.slow_since(launch.launched_unix_s)
    return Fleet(
        nodes=inputs.nodes,
        policy=fleet.policy,
        tenant=job.tenant if job else Protection().tenant,
        claims=fleet.state.claims(now_unix_s),
        known=inputs.candidates(used),
        shunned=shunned_nodes(fleet, inputs.monitor, used) | doubted | slow,
        failed=tested.failed_since(launch.launched_unix_s),
        proving={runner_of(session) for session in fleet.state.borrowers()},
    )


def _place(request: Request, launch: Launch, fleet: Fleet) -> Placement:
    if request.traits.grows:
        return resizing.place_larger(request, launch, fleet)
    try:
        return place(request, launch, fleet)
    except Refused as error:
        # The ladder has better rungs to try first. A node that a person names is not replaced by another.
        if request.to or (request.who == PROPOSER and not request.shrink):
            raise
        return resizing.place_smaller(request, launch, fleet, error)


def shunned_nodes(fleet: FleetState, monitor: IncidentMonitor, used: set[str]) -> set[str]:
    """Return the nodes that get no ranks, and that ranks leave if there is room."""
    bad = {name for name in used if monitor.verdict(name) == "faulty" or awaits_test(fleet.state, name)}
    return bad | fleet.scheduling.drained_by_others().keys()


def _launch(inputs: Inputs, request: Request, job: Job | None) -> Launch:
    known = launches(inputs.nodes.values())
    if (launch := known.get(request.job)) is None or not launch.answering:
        raise Refused(
            "unknown-job",
            f"no job {request.job} runs under `gridagent exec --max-restarts N`, which a restart needs; these"
            f" do: {join_names(known) or 'none'}",
        )
    if not launch.id:
        text = f"{len(launch.holders)} of the {launch.world_size} ranks of {launch.job} have started"
        raise Refused("not-now", f"only {text}, as far as the agents report: see `gridctl doctor`")
    ending = [runner for runner in launch.holders.values() if runner.is_ending]
    if ending and not _can_leave_first(ending, launch, job, request.node):
        raise Refused("not-now", f"{launch.job} was told to end, by its launcher or scheduler")
    if request.node and not any(r.node.name == request.node for r in launch.holders.values()):
        raise Refused("nothing-to-move", f"no rank of {launch.job} runs on {request.node}")
    if request.devices and not any(
        r.node.name == request.node and f"gpu:{gpu}" in request.devices
        for r in launch.holders.values()
        for gpu in r.gpus
    ):
        raise Refused("nothing-to-move", f"no rank of {launch.job} runs on {', '.join(request.devices)}")
    return launch


def _can_leave_first(ending: list[Runner], launch: Launch, job: Job | None, node: str) -> bool:
    """Return whether only some nodes are preempted, `node` among them, and their ranks still train."""
    if job is None or job.state != "training" or len(ending) == len(launch.holders):
        return False
    patient = {r.session for r in job.ranks if (notice := r.protection.preemption) and not notice.stopping}
    are_patient = all(runner.may_be_ended_alone and runner.of.process in patient for runner in ending)
    return are_patient and node in {runner.node.name for runner in ending}


def _is_stalled(launch: Launch, job: Job | None) -> bool:
    staying = [runner for runner in launch.holders.values() if not runner.is_ending]
    runs = all(runner.answers and runner.of.state in ("running", "finished") for runner in staying)
    absent = len(job.absent) if job else 0
    return (
        not runs or len(launch.holders) + absent < launch.world_size or bool(job and job.state == "standing")
    )


async def _spec(agents: Agents, launch: Launch) -> tuple[str, LaunchSpec]:
    """Return any rank's launch spec, and its node. The launcher's own tasks know the job best."""
    for runner in sorted(launch.answering, key=lambda runner: (runner.of.borrowed, runner.of.rank < 0)):
        with contextlib.suppress(AgentRefused):
            return runner.node.name, await agents.launch(runner.node.url, launch.job, runner.of.rank)
    raise Refused("not-possible", f"no node knows how {launch.job} was started, so no spare can run it")


def in_place_of(request: Request, launch: Launch) -> Request:
    """Return the request for the restart that does what a swap or a live recovery was asked to."""
    node = "" if request.traits.dead_only else request.node
    return replace(request, job=launch.job, node=node, shrink=launch.sizes is not None)


BUILDERS: dict[str, Builder] = {RESTART: plan_restart}
