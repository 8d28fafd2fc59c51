"""What a run's shadow steps have found, from the replies to its calls. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire.proof import DIFFERS, IDENTICAL, NOT_CHECKED, Proof
from gridctl.model.plans import Plan
from gridctl.model.recovery.proofs import VERDICTS, RankProof
from gridctl.model.runs import StepRun
from gridctl.runbook.engine.outcome import understood

PROVE_STEP, REFEREE_STEP = "prove", "referee"


class _OfReplica(msgspec.Struct, frozen=True):
    """What stored replies say about a recovery from a replica. The history still shows that."""

    rank: int = -1
    no_replica: str = ""
    must_go_back: str = ""


def run_proofs(plan: Plan, steps: Mapping[str, StepRun]) -> list[RankProof]:
    """Return a proof for each rank, once the step has ended."""
    if (step := steps.get(PROVE_STEP)) is None or step.state == "started":
        return []
    referee = steps.get(REFEREE_STEP)
    found = rank_proofs(plan, step.values, referee.values if referee else [])
    # An error of the spare's script is the reply to a call. A lost node or lease says nothing about the job.
    broke_off, text = step.code == "op-failed", step.error or "the run ended before them"
    return [
        proof if proof.verdict else replace(proof, verdict=NOT_CHECKED, text=text, broke_off=broke_off)
        for proof in found
    ]


def rank_proofs(plan: Plan, replies: Sequence[Any], referee: Sequence[Any] = ()) -> list[RankProof]:
    """Return a proof for each rank; one without a verdict if its spare has not answered."""
    proofs, seconds, found = list(understood(replies, Proof)), list(understood(referee, Proof)), {}
    for move in plan.moves:
        if move.rank in found:  # the second spare
            continue
        own = [proof for proof in proofs if proof.rank == move.rank]
        spare = next((proof for proof in own if proof.verdict in VERDICTS), Proof())
        found[move.rank] = proof = RankProof(
            rank=move.rank,
            node=move.origin,
            spare=move.target.node,
            **{name: getattr(spare, name) for name in _COPIED},
            unverified=list(dict.fromkeys(text for one in own for text in one.unverified)),
            structure=plan.relied_on.get(f"structure of rank {move.rank}", ""),
        )
        if spare.spare_erred:
            proof = replace(proof, text=f"{proof.text}, but not when the spare repeats it")
        if second := next((one for one in seconds if one.verdict), None):
            proof = replace(
                proof, second_spare=plan.moves[-1].target.node, outvoted=_outvoted(plan, spare, second)
            )
        found[move.rank] = (
            _as_stored(_with_rungs(proof, own), replies, plan) if plan.traits.borrows else proof
        )
    return list(found.values())


_COPIED = ("verdict", "text", "first_step", "steps", "step", "tensor", "noise")


def _outvoted(plan: Plan, first: Proof, second: Proof) -> str:
    """Other hardware, or a variable that did not move, makes healthy GPUs disagree too."""
    # The control, which has the same spares, shows whether their environment matters.
    is_alike = not plan.unverified and all(blocker.code == "environment" for blocker in plan.blockers)
    if first.verdict != DIFFERS or not is_alike or first.unverified or second.unverified:
        return ""
    if second.verdict == IDENTICAL:
        return "spare" if plan.bit_identical else ""
    agree = second.verdict == DIFFERS and second.results == first.results
    return "rank" if agree and first.arithmetic and second.arithmetic else ""


def _with_rungs(proof: RankProof, replies: Sequence[Proof]) -> RankProof:
    if not proof.holds:
        return proof
    if why := next((reply.no_recovery for reply in replies if reply.no_recovery), ""):
        return replace(proof, rungs=["swap"], obstacle=f"a kill needs a restart: {why}")
    return replace(proof, rungs=["swap", "standby", "snapshot"])


def _as_stored(proof: RankProof, replies: Sequence[Any], plan: Plan) -> RankProof:
    """Return a proof that has also tried a replica as it read then. Any other stays as it is."""
    if "snapshot" not in proof.rungs:
        return proof
    own = [reply for reply in understood(replies, _OfReplica) if reply.rank == proof.rank]
    if why := next((reply.must_go_back for reply in own if reply.must_go_back), ""):
        return replace(proof, rungs=["swap", "snapshot"], obstacle=f"a kill goes back to a snapshot: {why}")
    if why := next((reply.no_replica for reply in own if reply.no_replica), ""):
        return replace(proof, obstacle=f"recovery from a replica: {why}")
    if any(call.args.get("donor") for step in plan.steps if step.name == PROVE_STEP for call in step.calls):
        return replace(proof, rungs=["swap", "standby", "replica", "snapshot"])
    return proof
