"""Jobs of any size as plain data, their plans, and those plans as earlier releases journaled them."""

import hashlib
from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.model.fleet import Node
from gridctl.model.plans import Plan
from support.samples.runbook_world import node, rank, spare, status

RANKS_PER_NODE = 8


def large_fleet(ranks: int, dead: int = -1, **more: Any) -> dict[str, Node]:
    """n0 has spares, and n1 ... run the job. It is stalled if rank `dead` has died."""

    def state(number: int) -> str:
        return "training" if dead < 0 else "lost" if number == dead else "standing"

    job = [
        rank(at, world_size=ranks, session=f"{at:032x}", ward=(at + 1) % ranks, state=state(at), **more)
        for at in range(ranks)
    ]
    statuses = [status("n0", spares=[spare(f"spare{at}") for at in range(RANKS_PER_NODE)])]
    for at in range(0, ranks, RANKS_PER_NODE):
        statuses.append(status(f"n{len(statuses)}", ranks=job[at : at + RANKS_PER_NODE]))
    return {found.node: node(found) for found in statuses}


def as_before(plan: Plan) -> Plan:
    """Return the plan with all members in every join, and the digest that earlier releases computed."""
    members = msgspec.to_builtins(plan.members)
    steps = [
        replace(step, calls=[replace(call, args={**call.args, "members": members}) for call in step.calls])
        if step.name == "join"
        else step
        for step in plan.steps
    ]
    fields = msgspec.to_builtins(replace(plan, steps=steps, digest=""), order="deterministic")
    del fields["request"]["transport"], fields["request"]["at_once"], fields["request"]["tests_node"]
    del fields["request"]["before_step"], fields["request"]["skips"]
    (fields["cost"]["transfer"] or {}).pop("probed", None)
    del fields["cost"]["pause_gpu_h"], fields["cost"]["stalled_s"], fields["resize"]
    if not plan.cost.slowed_s:
        del fields["cost"]["slowed_s"]
    if not plan.unverified:
        del fields["unverified"]
    return replace(plan, steps=steps, digest=hashlib.sha256(msgspec.json.encode(fields)).hexdigest())
