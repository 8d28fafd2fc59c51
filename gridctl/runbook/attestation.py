"""What attestation adds to a plan: steps, blockers and notes, and when another spare may step in. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from gridagent.wire import Blocker, Member
from gridctl.errors import Refused
from gridctl.model.fleet import WAITING, Node, join_names, spares
from gridctl.model.plans import Move, Plan, Request, Step
from gridctl.model.policy import Policy
from gridctl.model.security.attestation import ATTEST, ATTESTED, REFUSAL
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.engine.references import result_reference

FIRST, SECOND = "attest", "reattest"
#: For fetching a key from a spare, and again for pinning it at the source.
KEY_S = 15.0


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of an `ATTEST` call, which the controller carries out itself."""

    purpose: str
    handover: str = ""
    pairs: list[tuple[Member, Member]] = []  #: source and target; the targets' keys are quoted
    escrow: str = ""  #: quoted instead by a node that only stores what is encrypted to this key


def _step(
    name: str, text: str, job: str, orders: Mapping[str, Order], nodes: Mapping[str, Node], policy: Policy
) -> list[Step]:
    if policy.attestation_mode == "off" or not orders:
        return []
    deadline_s = policy.attestation.timeout_s + 3 * KEY_S
    calls = [
        to_node(nodes[node], ATTEST, job, msgspec.json.decode(msgspec.json.encode(order)), deadline_s)
        for node, order in sorted(orders.items())
    ]
    return [Step(name=name, text=text, calls=calls, deadline_s=deadline_s + 15.0)]


def of_targets(
    job: str, handover: str, moves: Sequence[Move], nodes: Mapping[str, Node], policy: Policy
) -> list[Step]:
    """Return the step that attests each target's node before it gets anything of the job."""
    orders: dict[str, Order] = {}
    for move in moves:
        order = orders.setdefault(move.target.node, Order(purpose=f"handover {handover}", handover=handover))
        order.pairs.append((move.source, move.target))
    text = f"attest {join_names(orders)}: a fresh TPM quote over the key that the state is encrypted to"
    return _step(FIRST, text, job, orders, nodes, policy)


def repeated(first: Step) -> Step:
    """Return the step that quotes the same keys again, as a warm-up can take minutes."""
    calls = [
        replace(call, args={"purpose": call.args["purpose"], "earlier": result_reference(FIRST, index)})
        for index, call in enumerate(first.calls)
    ]
    text = "quote again: no reboot and no change since; training continues"
    return replace(first, name=SECOND, text=text, calls=calls)


def stores_state(request: Request | None) -> bool:
    """Return whether the request has nodes keep each other's snapshots or checkpoints."""
    if request is None:
        return False
    if request.traits.sets_checkpoints:
        return bool(request.schedule.every_steps or request.schedule.every_s)
    return request.traits.saves or (request.traits.sets_snapshots and bool(request.cadence.memory_steps))


def of_keepers(
    job: str, members: Iterable[Member], escrow: str, nodes: Mapping[str, Node], policy: Policy
) -> list[Step]:
    """Return the step that attests the nodes which will store a job's state."""
    order = Order(purpose=f"storing state of {job}", escrow=escrow)
    text = "attest each node that will store state: a fresh TPM quote"
    return _step(FIRST, text, job, {member.node: order for member in members}, nodes, policy)


def is_barred(node: Node, policy: Policy) -> bool:
    """Return whether the policy keeps new state from the node. Ranks may always stay on it or leave it."""
    return policy.attestation_mode == "require" and not (node.status and node.status.attestation == ATTESTED)


def blockers(nodes: Iterable[Node], policy: Policy) -> Iterator[Blocker]:
    """Yield a blocker for each node that may get no state."""
    for node in nodes:
        if is_barred(node, policy):
            yield Blocker(code=REFUSAL, text=refusal_text(node.name, _problem(node)), fatal=True)


def refusal_text(node: str, problem: str) -> str:
    """Return why a node is refused, and what to do."""
    return (
        f"the policy requires attestation and {node} is not_attested: {problem}."
        f" Once that is fixed, run `gridctl attest verify {node}`"
    )


def _problem(node: Node) -> str:
    return node.attestation_problem or "it has given no current quote"


def passed_over(nodes: Mapping[str, Node], policy: Policy) -> list[Node]:
    """Return the nodes whose spares or standbys cannot be used."""
    names = {spare.node for spare in spares(nodes.values()) if spare.state in (*WAITING, "standby")}
    return [nodes[name] for name in sorted(names) if is_barred(nodes[name], policy)]


def notes(
    request: Request, members: Sequence[Member], nodes: Mapping[str, Node], policy: Policy
) -> Iterator[str]:
    """Yield what whoever confirms a handover should know."""
    if policy.attestation_mode != "require":
        return
    if barred := {m.node for m in members if m.role == "survivor" and is_barred(nodes[m.node], policy)}:
        yield f"not attested: {join_names(barred)}. Ranks stay there, but no other node's snapshots go there"
    if request.to or all(member.role != "target" for member in members):
        return
    by_problem: dict[str, list[str]] = {}
    for node in passed_over(nodes, policy):
        by_problem.setdefault(_problem(node), []).append(node.name)
    for problem, names in by_problem.items():
        yield f"no spare is used on {join_names(names)}, not attested: {problem}"
    yield "if a spare fails attestation, this confirmation also covers the next, unless its plan is worse"


def check_covered(plan: Plan, policy: Policy) -> None:
    """Raise `Refused` if the plan was made under a policy that asked for less."""
    if policy.attestation_mode != "require":
        return
    needed = (plan.moves and not plan.traits.restarts) or stores_state(plan.request)  # a restore attests
    unencrypted = plan.cost.transfer and plan.cost.transfer.transport == "backend"
    if unencrypted or (needed and all(step.name != FIRST for step in plan.steps)):
        raise Refused(
            "stale-plan",
            f"plan {plan.id} was made before the policy required attestation: make a new one"
            f" (`{plan.command}`)",
        )


def why_worse(confirmed: Plan, plan: Plan) -> list[str]:
    """Return what a plan with other spares has that was not confirmed."""

    def subject(of: Plan) -> object:
        return of.job, of.epoch_from, of.standing, sorted(move.rank for move in of.moves)

    def doubts(of: Plan) -> list[str]:
        return [*(blocker.text for blocker in of.blockers), *of.unverified]

    why = [text for text in doubts(plan) if text not in doubts(confirmed)]
    if subject(plan) != subject(confirmed):
        why.append("the job has changed")
    if plan.cost.steps_lost > confirmed.cost.steps_lost:
        why.append("it loses more steps")
    return why
