"""The `hot-swap` runbook: move the ranks of a node, or of some of its devices, to warm spares at a boundary.

`evacuate-device`, `recover-rank`, `recover-node` and `rollback-to-checkpoint` are the same transaction with
other members and sources; `standby-add` ends before it.

Pure. `selection.select` decides which ranks go where, the controller then queries their sessions, and `build`
makes the plan from their reports.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

import msgspec

from gridagent.common.plural import plural
from gridagent.wire import (
    Blocker,
    LaunchSpec,
    Member,
    NodeStatus,
    SessionReport,
)
from gridctl.assess.fabric import reach
from gridctl.assess.forecast import Forecast
from gridctl.model.cluster.fabric import FabricPath
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.display import units
from gridctl.model.fleet import Node
from gridctl.model.plans import Cost, Move, Plan
from gridctl.model.policy import Policy
from gridctl.model.recovery.transfers import TransferOutcome
from gridctl.runbook import attestation, lifetimes
from gridctl.runbook.drains.course import describe_batch_host
from gridctl.runbook.engine import preconditions
from gridctl.runbook.engine.gates import with_digest
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.cost import estimate_cost
from gridctl.runbook.swap.method import choose_method, memory_notes
from gridctl.runbook.swap.selection import Selection, refuse_if_fatal, status_of
from gridctl.runbook.swap.steps import Steps

#: What a request needs besides its list of members.
_ORDER_BYTES = 16 << 10
#: What a rank of 0.4.0 has against a recovery from a replica. No plan makes one.
_OF_REPLICAS = ("state-lost", "called-before", "variables-lost")


def build(
    selection: Selection,
    reports: Sequence[SessionReport],
    launches: Sequence[LaunchSpec],
    nodes: Mapping[str, Node],
    policy: Policy,
    *,
    ids: tuple[str, str, str],
    now_unix_s: float,
    outcomes: Sequence[TransferOutcome] = (),
    forecasts: Mapping[str, Forecast] | None = None,
    warnings: Sequence[str] = (),
    paths: Sequence[FabricPath] = (),
    allocations: Mapping[str, Allocation] | None = None,
) -> Plan:
    """Return the digested plan.

    Args:
        reports: the reports of `selection.reporters`.
        launches: the launch specs of the ranks that go to parked spares.
        ids: the ids of plan, handover and incident.
        warnings: the plan's first notes.
        paths: the probed ones of the nodes that send or receive state.

    Raises:
        Refused: a session reports that it cannot be moved.
    """
    plan_id, handover, incident = ids
    reports = [
        _adapt_report(reporter, report, selection)
        for reporter, report in zip(selection.reporters, reports, strict=True)
    ]

    def estimate(chosen: Selection) -> Cost:
        return estimate_cost(chosen, reports, policy, outcomes, forecasts or {}, paths)

    blockers = [
        *selection.blockers,
        *report_blockers(selection, reports, launches),
        *_too_many(selection, nodes),
    ]
    refuse_if_fatal(blockers)
    selection = choose_method(selection, reports, nodes, policy, estimate)
    request, job = selection.request, selection.job
    relied_on = preconditions.member_facts(selection.members, nodes)
    relied_on |= structure_facts(selection) if selection.proves else {}
    relied_on.update(fact for report in reports for fact in preconditions.report_facts(report).items())
    cost = estimate(selection)
    doubts = [
        *_reported_doubts(selection, reports),
        *_changed_layout(selection),
        *_uncompared(selection, nodes),
    ]
    unverified = list(dict.fromkeys(doubts))
    notes = [*_risks(selection, launches), *_standby_notes(selection, cost), *_notes(selection, nodes)]
    notes += memory_notes(selection, reports)
    parked = [(s, r) for s, r in zip(selection.spares, reports, strict=False) if not s.following]
    notes += dict.fromkeys(note for spare, report in parked for note in preflight.driver_notes(report, spare))
    notes += [
        f"no path from {source} to {target} worked when last probed: `gridctl fabric check {target}`"
        for source, target in sorted({(move.source.node, move.target.node) for move in selection.moves})
        if reach(source, target, paths).state == "down"
    ]
    notes += attestation.notes(request, selection.members, nodes, policy)
    return with_digest(
        Plan(
            id=plan_id,
            runbook=selection.runbook,
            request=request,
            sources=selection.way.sources,
            ranking=selection.ranking,
            incident=incident,
            who=request.who,
            node=request.node,
            job=job.name,
            devices=request.devices,
            created_unix_s=now_unix_s,
            expires_unix_s=now_unix_s + policy.plan_expiry_s,
            handover=handover,
            epoch_from=job.epoch,
            epoch_to=job.epoch + 1,
            chair=selection.chair,
            moves=selection.moves,
            members=selection.members,
            steps=Steps(selection, reports, launches, nodes, policy, handover, cost).all(),
            relied_on=relied_on,
            cost=cost,
            bit_identical=not blockers and not unverified,
            unverified=unverified,
            standing=selection.standing,
            assume_dead=request.assume_dead,
            blockers=blockers,
            notes=[
                *warnings,
                *selection.notes,
                *notes,
                *_further_notes(selection, reports, allocations or {}),
            ],
        )
    )


def structure_facts(selection: Selection) -> dict[str, str]:
    """Return what the ranks' proofs will hold for."""
    return {
        f"structure of rank {move.rank}": selection.rank(move).protection.structure
        for move in selection.moves
    }


def _reported_doubts(selection: Selection, reports: Sequence[SessionReport]) -> Iterator[str]:
    for report in reports:
        yield from report.unverified
        if report.untested and not (selection.proves or selection.is_proved):
            remedy = f"`gridctl prove {selection.job.name}` checks it"
            yield f"{report.untested} is not tested with the job's gridagent: {remedy}"
        if report.autotuned and selection.to_parked and not selection.proves:
            yield (
                "Inductor or Triton picks kernels by timing them, so a spare may pick others: set"
                " torch._inductor.config.deterministic, and give each triton.autotune one configuration"
            )


def _changed_layout(selection: Selection) -> Iterator[str]:
    """NCCL builds its rings from the ranks that share a node, and shadow steps replay its results."""
    before = {rank.rank: rank.node for rank in selection.job.ranks}
    after = before | {move.rank: move.target.node for move in selection.moves if move.rank in before}
    old, new = _sharing(before), _sharing(after)
    if old != new and any(rank.seat.gpu for rank in selection.job.ranks):
        was, becomes = (
            "+".join(map(str, sorted(map(len, one), reverse=True))) for one in (old - new, new - old)
        )
        yield (
            f"the ranks on the nodes concerned change from {was} to {becomes}: NCCL may sum in another order,"
            " and slow the whole job down. Moving all ranks of a node to one node avoids it, and so does a"
            " spare on the rank's own node"
        )


def _sharing(nodes: Mapping[int, str]) -> set[frozenset[int]]:
    ranks: dict[str, list[int]] = {}
    for rank, node in nodes.items():
        ranks.setdefault(node, []).append(rank)
    return set(map(frozenset, ranks.values()))


def _uncompared(selection: Selection, nodes: Mapping[str, Node]) -> Iterator[str]:
    for move, spare in zip(selection.moves, selection.spares, strict=True):
        yield from preflight.changed_local_rank(selection.rank(move), spare)
        if spare.seat.pool:
            yield f"the pool starts the spare on {spare.node} only for a real plan, so it was not compared"
        if move.origin in nodes and (source := nodes[move.origin].status):
            yield from preflight.uncompared(source, status_of(nodes[move.target.node]))


def _further_notes(
    selection: Selection, reports: Sequence[SessionReport], allocations: Mapping[str, Allocation]
) -> list[str]:
    """Return the notes of the sessions and those about Slurm, each once."""
    notes = [note for report in reports for note in report.notes]
    return list(dict.fromkeys([*notes, *_slurm_notes(selection, allocations)]))


def _adapt_report(reporter: Member, report: SessionReport, selection: Selection) -> SessionReport:
    """Adapt a donor's report to the rank that it reports for, dropping what does not apply."""
    pairs = zip(selection.moves, selection.spares, strict=True)
    spare = next((spare for move, spare in pairs if move.dead and move.rank == reporter.rank), None)
    needless = _OF_REPLICAS if selection.way.back else ()
    return msgspec.structs.replace(
        report,
        rank=reporter.rank,
        inventory="" if spare and reporter.state_from else report.inventory,  # its shard may differ
        blockers=[blocker for blocker in report.blockers if blocker.code not in needless],
    )


def _too_many(selection: Selection, nodes: Mapping[str, Node]) -> Iterator[Blocker]:
    """The coordinator's request lists all members, and so do those of the ranks that move."""
    names = {m.node for m in selection.members if m.role != "survivor"} | {selection.chair.node}
    statuses = [status for name in names if name in nodes and (status := nodes[name].status)]
    accepted_bytes = min((status.request_bytes_max for status in statuses), default=1 << 20) - _ORDER_BYTES
    if (size_bytes := len(msgspec.json.encode(selection.members))) > accepted_bytes:
        yield preflight.fatal(
            "not-possible",
            f"the list of the handover's {len(selection.members)} members takes {size_bytes} bytes, and an"
            f" agent accepts {accepted_bytes}: restart {selection.job.name} from a checkpoint instead",
        )


def report_blockers(
    selection: Selection, reports: Sequence[SessionReport], launches: Sequence[LaunchSpec]
) -> Iterator[Blocker]:
    """Yield what the sessions' reports and launch commands have against a plan."""
    for shortage in dict.fromkeys(report.file_shortage for report in reports if report.file_shortage):
        yield preflight.fatal("file-limit", shortage)
    if not selection.moves:
        yield from (blocker for report in reports for blocker in report.blockers)
    remaining_launches = iter(launches)
    for spare, report in zip(selection.spares, reports, strict=False):
        if spare.seat.pool:  # only in a preview: a plan has the spare that was started like the rank
            spare = msgspec.structs.replace(spare, facts=report.facts, environment=report.environment)
        yield from preflight.report_blockers(report, spare.facts, spare.node)
        if not spare.following:  # a standby has run the script, and its own plan checked all this
            launch = next(remaining_launches)
            yield from preflight.launch_blockers(report, launch)
            yield from preflight.environment_blockers(report, launch, spare)


def _standby_notes(selection: Selection, cost: Cost) -> Iterator[str]:
    if cost.shadow_bytes_per_step:
        step_s = max(rank.step_s_median for rank in selection.job.ranks)
        rate = f" ({units.rate(cost.shadow_bytes_per_step / step_s)})" if step_s else ""
        yield (
            f"while a spare follows a rank, each step sends it about {units.size(cost.shadow_bytes_per_step)}"
            f"{rate} and waits for the transfer; the spare holds {units.size(cost.shadow_memory_bytes)}"
        )
    if selection.traits.adds_standby:
        yield (
            "this arms automatic takeover: if the job stalls waiting for that rank, a running controller acts"
            " without confirmation, regardless of `auto`, even if the rank's node is unreachable. A freeze"
            " blocks the takeover. Until then, all ranks take a slot after every step"
        )


def _slurm_notes(selection: Selection, allocations: Mapping[str, Allocation]) -> Iterator[str]:
    job, home = selection.job, lifetimes.allocation_of(selection.job, allocations)
    for move, spare in zip(selection.moves, selection.spares, strict=True):
        if home and home.batch_host == move.origin and selection.traits.vacates:
            requeues = lifetimes.resumes_by_itself(job) and home.may_requeue
            yield describe_batch_host(move.origin, job.name, requeues=requeues)
        elif move.allocation and selection.traits.vacates and not selection.rank(move).seat.borrowed:
            yield (
                f"{move.origin} stays in Slurm job {move.allocation} and drains at job end, unless `gridctl"
                f" slurm shrink {move.origin}` can remove it"
            )
        if spare.seat.allocation not in ("", move.allocation, home and home.id):
            held = f"the spare on {spare.node} runs in Slurm job {spare.seat.allocation}"
            if (lent := allocations.get(spare.seat.allocation)) and lifetimes.ends_before(lent, home):
                when = datetime.fromtimestamp(lent.end_unix_s, UTC).strftime("%F %R UTC")
                yield f"{held}, which ends at {when}, before {job.name}: the rank must move again by then"
            else:
                yield f"{held}: the rank exits when that job ends"


def _death_text(move: Move, selection: Selection) -> str:
    taken = selection.request.assume_dead and move.origin == selection.request.node
    return "is assumed dead" if taken else "has died"


def _risks(selection: Selection, launches: Sequence[LaunchSpec]) -> Iterator[str]:
    """Yield the risks that the operator accepts by confirming."""
    name, job = selection.request.node, selection.job
    if selection.request.assume_dead:
        yield (
            f"{name} is unreachable and is assumed dead. If a process of {job.name} is still"
            f" alive there, it cannot train: the other ranks have left the groups of generation {job.epoch},"
            " and it is not a member of the next. But until it gives up waiting and exits, its script"
            " may still write a checkpoint or a log, and a scheduler may treat its exit as the end of the"
            f" job. {name} is not cordoned either: make sure that it is powered off or disconnected"
        )
    for move, spec in zip(selection.to_parked, launches, strict=True):
        if spec.rank != move.rank:
            yield (
                f"the launch command of rank {move.rank} is no longer known: it is started like rank"
                f" {spec.rank}, with its own rank number. This is wrong if the ranks' command lines differ"
            )
        if spec.withheld:
            yield (
                f"rank {spec.rank} has {plural(spec.withheld, 'environment variable')} that may be secret"
                " (*KEY*, *TOKEN*, *PASS* ... in the name, or a login in the value): such variables are not"
                " compared, so the script's results must not depend on them"
            )


def _target_notes(name: str, there: NodeStatus, here: NodeStatus) -> Iterator[str]:
    if there.unmonitored:
        yield f"{name} is unmonitored, so a fault there would go unseen: {there.unmonitored}"
    if there.disk and there.disk.warning:
        yield f"{name}: {there.disk.warning}"
    if there.rack != here.rack:
        yield f"{name} is in rack {there.rack or 'unknown'}, {here.node} in {here.rack or 'unknown'}"
    if name != here.node and not (there.serial and here.serial):
        yield (
            f"cannot check that {name} and {here.node} are different machines: a chassis serial is"
            " missing (`serial` in agent.toml sets one)"
        )
    if there.version != here.version:
        yield f"agent versions differ: {there.version} on {name}, {here.version} on {here.node}"
    if there.attestation != "attested":
        yield f"{name} is {there.attestation.replace('_', ' ')}"


def _notes(selection: Selection, nodes: Mapping[str, Node]) -> list[str]:
    notes = [
        f"the process of rank {move.rank} on {move.origin} {_death_text(move, selection)},"
        " and the other ranks are stalled in the aborted step"
        for move in selection.moves
        if move.dead and selection.standing
    ]
    if selection.way.back:
        more = "" if selection.standing else ", plus all steps until the cutover"
        notes.append(
            f"all ranks roll back to step {selection.way.snapshot.step} and repeat"
            f" {plural(selection.way.steps_lost, 'step')}{more}, including everything those steps write"
        )
    if selection.standing and selection.moves and not any(move.dead for move in selection.moves):
        notes.append(
            "no process has died, but all ranks are stalled because a connection broke: the new process and"
            " new connections between all ranks let them continue"
        )
    here = status_of(nodes[selection.request.node])
    for name in sorted({move.target.node for move in selection.moves}):
        notes += _target_notes(name, status_of(nodes[name]), here)
    if here.cordoned:
        owner = here.cordon_owner or "somebody"
        notes.append(f"{here.node} is already cordoned by {owner} and stays cordoned whatever the outcome")
    return notes
