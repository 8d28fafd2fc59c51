"""The steps and checks of a rejoin. No generation ends, and no job secret passes the controller. Pure."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from gridagent.wire import Blocker, LaunchSpec, Member, SessionReport
from gridagent.wire.quorum import QUORUM_STEPS
from gridctl.model.fleet import ACTIVE_STATES, JobIndex, Node, spares
from gridctl.model.plans import NOT_TAKEN, Cost, Plan, Step
from gridctl.model.policy import Policy
from gridctl.model.recovery.quorum import NOT_IDENTICAL, name_replicas
from gridctl.model.runbooks import REJOIN
from gridctl.runbook import attestation
from gridctl.runbook.engine import preconditions
from gridctl.runbook.engine.calls import ENDING, GONE
from gridctl.runbook.engine.checks import Check, Context, Problem
from gridctl.runbook.engine.gates import with_digest
from gridctl.runbook.engine.references import result_reference
from gridctl.runbook.quorum.selection import why_needed
from gridctl.runbook.swap.plan import report_blockers
from gridctl.runbook.swap.selection import Selection, refuse_if_fatal
from gridctl.runbook.swap.steps import Steps, launch_of

#: Assumed for the script to reach its first step.
_STARTUP_S = 15.0
#: The job does not wait meanwhile, so a script may take its time to load.
_REJOIN_S = 600.0


def build(
    selection: Selection,
    report: SessionReport,
    launches: Sequence[LaunchSpec],
    nodes: Mapping[str, Node],
    policy: Policy,
    *,
    ids: tuple[str, str, str],
    now_unix_s: float,
    warnings: Sequence[str] = (),
) -> Plan:
    """Return the digested plan, as `swap.plan.build` does. `report` is the chair's. Raises `Refused`."""
    (plan_id, handover, incident), request, job = ids, selection.request, selection.job
    own = [blocker for blocker in report.blockers if blocker.code != QUORUM_STEPS]
    reports = [replace(report, rank=move.rank, blockers=own) for move in selection.moves]
    blockers = [
        Blocker(code=QUORUM_STEPS, text=NOT_IDENTICAL, fatal=False),
        *selection.blockers,
        *report_blockers(selection, reports, launches),
    ]
    refuse_if_fatal(blockers)
    cost = Cost(
        steps_lost=0,
        pause_s=0.0,
        preparation_s=_STARTUP_S,
        state_bytes=len(reports) * sum(report.state_bytes.values()),
        basis="no cutover; but a live replica copies its state, and a step that needs it waits for that",
    )
    notes = [*warnings, *selection.notes, *_notes(selection, launches)]
    plan = Plan(
        id=plan_id,
        runbook=REJOIN,
        incident=incident,
        handover=handover,
        request=request,
        who=request.who,
        job=job.name,
        node=request.node,
        devices=request.devices,
        assume_dead=request.assume_dead,
        standing=selection.standing,
        created_unix_s=now_unix_s,
        expires_unix_s=now_unix_s + policy.plan_expiry_s,
        epoch_from=job.epoch,
        epoch_to=job.epoch,
        ranking=selection.ranking,
        chair=selection.chair,
        members=selection.members,
        moves=selection.moves,
        cost=cost,
        steps=_RejoinSteps(selection, reports, launches, nodes, policy, handover, cost).all(),
        relied_on=preconditions.member_facts(selection.members, nodes),
        blockers=blockers,
        notes=[*notes, *attestation.notes(request, selection.members, nodes, policy)],
    )
    return with_digest(plan)


def _by_replica(selection: Selection) -> dict[int, list[int]]:
    """Return replica -> the indices of its moves."""
    assert selection.job.quorum is not None
    found: dict[int, list[int]] = {}
    for at, move in enumerate(selection.moves):
        found.setdefault(selection.job.quorum.replica_of(move.rank), []).append(at)
    return found


def _notes(selection: Selection, launches: Sequence[LaunchSpec]) -> Iterator[str]:
    what = name_replicas(_by_replica(selection))
    yield f"the batches of {what} are skipped for all steps that the job makes before the rejoin"
    if any(move.holder for move in selection.moves):
        yield "the old processes are killed before the spares start: if a spare fails, its replica stays out"
    if selection.request.assume_dead:
        yield (
            f"{selection.request.node} is unreachable, and is not cordoned. A process that is still alive"
            " there can never take part again, but its script may write files until it exits"
        )
    for move, spec in zip(selection.moves, launches, strict=True):
        if spec.rank != move.rank:
            yield f"rank {move.rank} is started like rank {spec.rank}: its own command is no longer known"


class _RejoinSteps(Steps):
    def all(self) -> list[Step]:
        job, moves = self.selection.job.name, self.selection.moves
        attest = attestation.of_targets(job, self.handover, moves, self.nodes, self.policy)
        prepare = [self.engage(), *attest, self._keys(), self._cordon(), self._stop(), self._admit()]
        return [step for step in (*prepare, self._reserve(), self._rejoin(), self.end()) if step]

    def _keys(self) -> Step:
        args = {"handover": self.handover}
        calls = [self._call(move.target, "handover.key", args) for move in self.selection.moves]
        return Step(name="keys", text="fetch the public key of each spare", calls=calls)

    def _stop(self) -> Step | None:
        holders = [
            Member("source", move.rank, move.origin, move.origin_url, move.holder)
            for move in self.selection.moves
            if move.holder
        ]
        calls = [replace(self._call(holder, "replica.stop", {}), tolerate=GONE) for holder in holders]
        text = "kill the old processes, if the quorum holds without them; an abort does not bring them back"
        return Step(name="stop", text=text, calls=calls, precheck="quorum-holds") if calls else None

    def _admit(self) -> Step:
        chair, moves, calls = self.selection.chair, self.selection.moves, []
        for indices in _by_replica(self.selection).values():
            joiners = [
                {
                    "rank": moves[at].rank,
                    "session": moves[at].target.session,
                    "key": result_reference("keys", at),
                }
                for at in indices
            ]
            calls.append(self._call(chair, "handover.admit", {"handover": self.handover, "joiners": joiners}))
        text = f"rank {chair.rank} on {chair.node} admits these keys to the job, in place of the old ones"
        return Step(name="admit", text=text, calls=calls)

    def _reserve(self) -> Step:
        step = super()._reserve()
        return replace(step, inverse=[replace(c, undoes=[REJOIN, c.undoes[1]]) for c in step.inverse])

    def _rejoin(self) -> Step:
        calls, inverse, deadline_s = [], [], _REJOIN_S + self.deadlines.move_s
        ended = {"handover": self.handover, "reason": f"rejoin {self.handover} ended"}
        for number, indices in enumerate(_by_replica(self.selection).values()):
            for at in indices:
                move = self.selection.moves[at]
                gpu = self.selection.rank(move).seat.gpu
                order = {
                    "handover": self.handover,
                    "launch": launch_of(self.selection, move, self.launches[at]),
                    "ticket": result_reference("admit", number),
                    "gpu_by_local_rank": bool(gpu and gpu.by_local_rank),
                }
                calls.append(self._call(move.target, "handover.rejoin", order, deadline_s))
                retire = self._call(move.target, "handover.retire", ended)
                inverse.append(replace(retire, tolerate=[*ENDING, NOT_TAKEN]))
        return Step(
            name=REJOIN,
            text="each spare runs the script, and takes the state from a live replica",
            calls=calls,
            inverse=inverse,
            deadline_s=deadline_s + 15.0,
            hasty=True,
            commits=True,
        )


def _can_spare(context: Context) -> Problem | None:
    """Check right before the stop that the job keeps its quorum without the replicas."""
    plan = context.plan
    job = JobIndex(context.nodes.values()).get(plan.job)
    if job is None or job.quorum is None:
        return Problem("job-lost", f"no agent reports {plan.job} any more; nothing was stopped")
    replicas = {job.quorum.replica_of(move.rank) for move in plan.moves}
    why = "" if replicas <= set(job.quorum.left_out) else why_needed(job, replicas)
    return Problem("stale-plan", f"{why}. Nothing was stopped") if why else None


def settled(context: Context, *, final: bool) -> Problem | None:
    """Infer how a rejoin ended whose call failed; None while that is unknown."""
    targets = [move.target for move in context.plan.moves]
    joined = {name for name, rank in context.ranks.items() if rank.state in (*ACTIVE_STATES, "finished")}
    if not (missing := [target for target in targets if target.session not in joined]):
        return Problem("committed", "the new processes hold their ranks")
    trying = {s.session for s in spares(context.nodes.values()) if s.state in ("specialising", "warm")}
    for target in missing:
        node = context.nodes.get(target.node)
        is_known = node and node.reachable and node.status and node.status.complete
        if is_known and (final or target.session not in trying):
            why = f" ({context.failure.text})" if context.failure else ""
            text = f"the spare on {target.node} did not join{why}; rank {target.rank} is still left out"
            return Problem("target-lost", text)
    return None


CHECKS: dict[str, Check] = {"quorum-holds": _can_spare}
