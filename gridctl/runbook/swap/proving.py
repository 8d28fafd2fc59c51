"""Whether a move has shadow steps, and the `prove` runbook, which has nothing else. Pure."""

import contextlib
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from gridagent.wire import Blocker, LaunchSpec, SessionReport, plain
from gridagent.wire.proof import DIFFERS, Prove
from gridctl.assess.spares import Candidate
from gridctl.errors import Refused
from gridctl.model.display import units
from gridctl.model.fleet import Node
from gridctl.model.plans import Call, Cost, Plan, Request, Step
from gridctl.model.policy import Policy
from gridctl.model.recovery.proofs import STEPS_DIFFER, RankProof
from gridctl.runbook import attestation
from gridctl.runbook.engine import preconditions
from gridctl.runbook.engine.calls import ENDING, to_session, with_fan_out
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.engine.gates import with_digest
from gridctl.runbook.engine.proofs import PROVE_STEP, REFEREE_STEP
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.cost import WARMUP_STEPS, proof_bytes
from gridctl.runbook.swap.plan import report_blockers, structure_facts
from gridctl.runbook.swap.prediction import Predictor
from gridctl.runbook.swap.selection import (
    Selection,
    refuse_if_fatal,
    resolve_request,
    select,
    status_of,
)
from gridctl.runbook.swap.steps import Steps, prove_step

_SECOND, _PARK = "-2", "park"
_CONTROL = (
    "if both spares contradict the rank, the controller tests another rank by itself. If that one is"
    " identical,"
    " the node is declared faulty"
)
_NO_STEP = "it has not ended a step yet"


def with_shadow_steps(
    selection: Selection,
    nodes: Mapping[str, Node],
    policy: Policy,
    last: RankProof | None,
    *,
    is_corrupt: bool,
) -> Selection:
    """Decide on a move's shadow steps.

    `last`: the job's newest proof. `is_corrupt`: the node that it leaves.
    """
    job, node = selection.job, selection.request.node
    selection = replace(selection, is_proved=bool(last and last.holds))
    if last and last.verdict == DIFFERS and not last.outvoted and selection.moves and not is_corrupt:
        text = "; ".join([f"the last shadow steps of {job.name}, {last.line}", *last.unverified])
        selection = replace(selection, blockers=[*selection.blockers, Blocker(STEPS_DIFFER, text, False)])
    if selection.standing or selection.way.back or selection.traits.grows or not selection.to_parked:
        return selection
    ends = {end.node for move in selection.moves for end in (move.source, move.target)}
    reasons = {
        "the agents' versions differ": len({status_of(nodes[name]).version for name in ends}) > 1,
        f"{node} computes wrongly, so they would differ": is_corrupt,
        "`before_moves` is off under [proofs]": not policy.proofs.before_moves,
        f"the last ones broke off ({last and last.text}); `gridctl prove {job.name}` tries again": last
        and last.broke_off,
    }
    if why := next((why for why, applies in reasons.items() if applies), ""):
        return replace(selection, notes=[*selection.notes, f"no shadow steps: {why}"])
    return replace(
        selection, proves=all(selection.rank(move).protection.structure for move in selection.moves)
    )


def select_for_proof(
    request: Request,
    nodes: Mapping[str, Node],
    policy: Policy,
    claims: Claims,
    known: Mapping[str, Candidate],
) -> list[Selection]:
    """Return one rank with its spare; for `tests_node` also with a second one, if there is any.

    Raises `Refused`.
    """
    request, job = resolve_request(request, nodes)
    here = [rank for rank in job.ranks if rank.node == request.node and request.rank in (-1, rank.rank)]
    if not here:
        raise Refused("nothing-to-move", f"rank {request.rank} of {job.name} does not run on {request.node}")
    if job.state == "training" and not here[0].protection.structure:
        why = f"{job.why_not_live}, so that only a restart can recover it" if job.why_not_live else _NO_STEP
        raise Refused("not-possible", f"{job.name} has no shadow steps: {why}")
    request = replace(request, rank=here[0].rank)
    first = select(request, _parked_only(nodes), policy, claims, None, known)
    if not request.tests_node or policy.attestation_mode == "require":
        return [first]
    taken = first.spares[0]
    for name in (taken.node, taken.session):  # two spares on one node may share its fault
        with contextlib.suppress(Refused):
            return [
                first,
                select(replace(request, to=""), _parked_only(nodes, name), policy, claims, None, known),
            ]
    return [first]


def _parked_only(nodes: Mapping[str, Node], without: str = "") -> dict[str, Node]:
    """Return the nodes without their standbys, and without the spares of a node or a session."""
    found = dict(nodes)
    for name, node in nodes.items():
        if node.status and node.status.spares:
            kept = [s for s in node.status.spares if not s.following and without not in (name, s.session)]
            found[name] = replace(node, status=replace(node.status, spares=kept))
    return found


def build(
    selections: Sequence[Selection],
    report: SessionReport,
    launch: LaunchSpec,
    nodes: Mapping[str, Node],
    policy: Policy,
    *,
    ids: tuple[str, str, str],
    now_unix_s: float,
) -> Plan:
    """Return the digested plan. `ids`: of plan, handover and incident. Raises `Refused`."""
    (plan_id, handover, incident), first = ids, selections[0]
    request, job = first.request, first.job
    blockers = [b for one in selections for b in (*one.blockers, *report_blockers(one, [report], [launch]))]
    refuse_if_fatal(blockers)
    members = [*first.members, *(one.moves[0].target for one in selections[1:])]
    state_bytes, steps = sum(report.state_bytes.values()), WARMUP_STEPS + policy.proofs.steps
    preparation_s = max(15.0, report.startup_s) + steps * report.step_s_median
    cost = Cost(steps_lost=0, pause_s=0.0, preparation_s=preparation_s, state_bytes=state_bytes)
    bytes_per_s, _ = Predictor(outcomes=[], job=job.name, state_bytes=state_bytes).bandwidth("tcp")
    cost = replace(cost, slowed_s=float(round(proof_bytes(report, policy) / bytes_per_s)))
    builders = [
        Steps(one, [report], [launch], nodes, policy, handover + _SECOND * index, cost)
        for index, one in enumerate(selections)
    ]
    status = status_of(nodes[request.node])
    unlike = [
        text
        for one in selections
        for text in preflight.uncompared(status, status_of(nodes[one.spares[0].node]))
    ]
    notes = [*first.notes, *attestation.notes(request, members, nodes, policy)]
    if (sent_bytes := proof_bytes(report, policy)) >= 1e9:
        notes.append(
            f"rank {report.rank} sends about {units.size(sent_bytes)}, for which the job's steps wait"
        )
    if request.tests_node:
        notes.append(
            _CONTROL
            if selections[1:]
            else "there is no second spare: a difference cannot be pinned on a node"
        )
    return with_digest(
        Plan(
            id=plan_id,
            runbook=request.runbook,
            request=request,
            ranking=first.ranking,
            incident=incident,
            who=request.who,
            node=request.node,
            job=job.name,
            devices=[],
            created_unix_s=now_unix_s,
            expires_unix_s=now_unix_s + policy.plan_expiry_s,
            handover=handover,
            epoch_from=job.epoch,
            moves=[one.moves[0] for one in selections],
            members=members,
            steps=with_fan_out(_steps(builders), len(members)),
            relied_on=preconditions.member_facts(members, nodes)
            | preconditions.report_facts(report)
            | structure_facts(first),
            cost=cost,
            bit_identical=not (blockers or report.unverified or unlike),
            unverified=list(dict.fromkeys([*report.unverified, *unlike])),
            blockers=list(dict.fromkeys(blockers)),
            notes=notes,
        )
    )


def check_delay(plan: Plan, policy: Policy) -> None:
    """Raises `Refused` if a proof that nobody has asked for would hold its job up for too long."""
    if plan.cost.slowed_s > (limit_s := policy.proofs.delay_max_s):
        text = f"a proof would delay the job by {units.duration(plan.cost.slowed_s)}"
        remedy = f"`gridctl prove {plan.job}` makes one anyway"
        raise Refused("not-now", f"{text}, and `delay_max_s` under [proofs] is {limit_s:g}; {remedy}")


def _steps(builders: Sequence[Steps]) -> list[Step]:
    first, move = builders[0], builders[0].selection.moves[0]
    order = replace(first.prove_order(move), recovery=True, keeps=len(builders) > 1)
    warm_up, proofs = first.warm_up(), [prove_step(PROVE_STEP, _calls(order))]
    for second in builders[1:]:
        members = replace(move.target, role="source"), second.selection.moves[0].target
        referee = replace(
            order, handover=second.handover + "r", members=members, recovery=False, referee=True
        )
        text = "if those steps differ, the second spare computes them too"
        warm_up += map(_of_second_spare, second.warm_up())
        proofs.append(replace(prove_step(REFEREE_STEP, _calls(referee)), text=text))
    undoing = [call for step in warm_up for call in step.inverse]
    retire = [replace(call, undoes=[]) for call in undoing if call.kind == "handover.retire"]
    # A failure must not roll the run back, which would park a spare for a second time.
    park = [replace(call, undoes=[], tolerate=ENDING) for call in undoing if call.kind == "spare.park"]
    ends = list({call.node: call for one in builders for call in one.end().calls}.values())
    return [
        replace(first.engage(), inverse=ends),
        *first.attest(),
        *(replace(step, stays_after=_PARK) if step.inverse else step for step in warm_up),
        *proofs,
        Step(name="retire", text="stop the spare's process; nothing has moved", calls=retire),
        Step(name=_PARK, text="park a new spare in its place", calls=park, deadline_s=75.0),
        replace(first.end(), calls=ends),
    ]


def _calls(order: Prove) -> list[Call]:
    return [to_session(to, "handover.prove", order.job, plain(order), order.ttl_s) for to in order.members]


def _of_second_spare(step: Step) -> Step:
    inverse = [
        replace(c, undoes=[c.undoes[0] + _SECOND, c.undoes[1]]) if c.undoes else c for c in step.inverse
    ]
    return replace(step, name=step.name + _SECOND, text=f"second spare: {step.text}", inverse=inverse)
