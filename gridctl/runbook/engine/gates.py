"""Checks before a plan runs: it is the plan that was shown, it is fresh, and it was confirmed."""

import hashlib
from collections.abc import Iterable, Mapping

import msgspec

from gridagent.common.plural import plural
from gridctl.errors import Refused
from gridctl.model.fleet import Node, join_names
from gridctl.model.plans import Gate, Plan
from gridctl.model.runs import Run
from gridctl.runbook.engine import preconditions
from gridctl.runbook.engine.claims import Claims

#: How far a time service may set the clock back while a plan is reviewed.
CLOCK_SLACK_S = 5.0
#: Blockers that a site accepts by policy (`require_same_driver = false`), even in unattended runs.
ACCEPTED = ("driver-differs",)


def digest(plan: Plan) -> str:
    """Return the SHA-256 of the plan's JSON without its digest, with sorted keys."""
    fields = msgspec.to_builtins(msgspec.structs.replace(plan, digest="", steps=[]), order="deterministic")
    fields["steps"] = msgspec.Raw(msgspec.json.encode(plan.steps, order="deterministic"))  # without a copy
    if not plan.unverified:
        del fields["unverified"]  # plans that were journaled before this field existed keep their digests
    del fields["cost"]["pause_gpu_h"]  # it follows from the pause, and older releases do not know it
    del fields["cost"]["stalled_s"]  # nothing is done by it, and older releases do not know it
    if plan.resize is None:
        del fields["resize"]
    if not plan.cost.slowed_s:
        del fields["cost"]["slowed_s"]
    if plan.cost.transfer is None:
        del fields["cost"]["transfer"]
    elif not plan.cost.transfer.probed:
        del fields["cost"]["transfer"]["probed"]
    for name in ("transport", "at_once", "tests_node") if plan.request else ():
        if not fields["request"][name]:
            del fields["request"][name]
    if plan.request and not plan.repeats_steps:
        del fields["request"]["before_step"]
    if plan.request and plan.request.skips is None:
        del fields["request"]["skips"]
    return hashlib.sha256(msgspec.json.encode(fields)).hexdigest()


def with_digest(plan: Plan) -> Plan:
    """Return the plan with its digest set."""
    return msgspec.structs.replace(plan, digest=digest(plan))


def check_confirmation(plan: Plan, gate: Gate) -> None:
    """Raise `Refused` unless exactly this plan was confirmed, with a reason."""
    if digest(plan) != plan.digest or gate.digest != plan.digest:
        raise Refused(
            "wrong-digest",
            f"plan {plan.id} has digest {plan.digest[:12]}, but the confirmed digest is"
            f" {gate.digest[:12] or 'none'}: review the plan again",
        )
    check_confirmed(plan.name, gate)


def reasons_against_auto(plan: Plan, steps_lost_max: int = 0, *, may_restart: bool = False) -> list[str]:
    """Return why only an operator may apply this plan: what keeps it from being proven bit-identical.

    Differences that the site has accepted are allowed in a live swap, but not in a recovery, since a dead
    rank's state cannot be had again. Unverified items hold back a live swap, since the job keeps training,
    but not a recovery, whose alternative is losing the job. With `may_restart`, a restart needs no proof.
    """
    accepted = () if plan.standing else ACCEPTED
    why = [blocker.text for blocker in plan.blockers if blocker.code not in accepted]
    if plan.traits.restarts:
        return why if may_restart else [*why, f"it restarts {plan.job}: {plan.cost.basis}"]
    if not plan.standing:
        why += [f"unverified: {text}" for text in plan.unverified]
    if plan.cost.steps_lost > steps_lost_max and not plan.uses_slots:  # nothing loses fewer
        why.append(
            f"it loses {plural(plan.cost.steps_lost, 'step')}, auto_steps_lost_max allows {steps_lost_max}"
        )
    return why


def check_confirmed(name: str, gate: Gate) -> None:
    """Raise `Refused` unless a reason was given and either `name` was typed or --yes passed."""
    if not gate.reason.strip():
        raise Refused("not-confirmed", "a reason is required (--reason): it is recorded in the journal")
    if not gate.yes and gate.typed != name:
        raise Refused("not-confirmed", f"to confirm, type {name}, or pass --yes and --reason")


def check_fresh(plan: Plan, now_unix_s: float, nodes: Mapping[str, Node]) -> None:
    """Raise `Refused` if the plan has expired (`expired-plan`) or any of its facts changed (`stale-plan`)."""
    if now_unix_s < plan.created_unix_s - CLOCK_SLACK_S:
        raise Refused(
            "expired-plan",
            f"plan {plan.id} is dated {plan.created_unix_s - now_unix_s:.0f} s in the future: the clock was"
            f" set back, so its age is unknown. Make a new one (`{plan.command}`)",
        )
    if now_unix_s >= plan.expires_unix_s:
        raise Refused(
            "expired-plan",
            f"plan {plan.id} expired {now_unix_s - plan.expires_unix_s:.0f} s ago: make a new one"
            f" (`{plan.command}`)",
        )
    now = (
        preconditions.member_facts(plan.members, nodes)
        if plan.members
        else preconditions.node_facts(plan.node, nodes)
    )
    # A run takes its own quotes, of the nodes that get state.
    before = {
        key: value
        for key, value in plan.relied_on.items()
        if key in now and not key.startswith("attestation of ")
    }
    if changed := preconditions.changes(before, now):
        raise Refused(
            "stale-plan",
            f"since plan {plan.id} was made: {'; '.join(changed)}. Make a new one (`{plan.command}`)",
        )


def check_still_unreachable(plan: Plan, nodes: Mapping[str, Node]) -> None:
    """Raise `Refused` (`stale-plan`) if a node that was assumed dead answers again."""
    if plan.assume_dead and nodes[plan.node].reachable:
        raise Refused(
            "stale-plan",
            f"{plan.node} is reachable again and reports its own processes: make a new plan without"
            f" --assume-dead (`{plan.command}`)",
        )


def check_lease_free(holder: str, nodes: Iterable[Node]) -> None:
    """Raise `Refused` if a controller other than `holder` holds the lease on one of these nodes.

    Taking the lease would fail too, but by then the other's changes would have failed the plan as stale.
    """
    for node in nodes:
        status = node.status
        if status and status.lease_left_s > 0 and status.lease_holder not in ("", holder):
            raise Refused(
                "fenced",
                f"{status.lease_holder} holds the lease on {node.name} (fence {status.fence}) for another"
                f" {status.lease_left_s:.0f} s, or longer if renewed: wait for its run to finish, or use that"
                " controller",
            )


def check_no_other_run(node: str, job: str, runs: Iterable[Run]) -> None:
    """Raise `Refused` while another run touches the same node or job."""
    for run in runs:
        same = run.node == node or (job and run.job == job)
        if same and run.state in ("running", "interrupted", "held") and not run.gives_way:
            what = f"node {node}" if run.node == node else f"job {job}"
            raise Refused(
                "busy",
                f"run {run.id} on {what} is {run.state}: wait for it to finish, or end it"
                f" (`gridctl run resume|rollback {run.id}`)",
            )


def check_nodes(plan: Plan, claims: Claims) -> None:
    """Raise `Refused` if an unfinished run uses a spare or node of this plan: an agent serves one run."""
    wanted = {plan.node, *plan.nodes}
    for run, other in claims.runs.items():
        taken = {other.node, *other.nodes}
        if not (both := sorted(wanted & taken)):
            continue
        spares = {move.target.session: move.target.node for move in other.moves}
        shared = [spares[move.target.session] for move in plan.moves if move.target.session in spares]
        why = f"is using {join_names(both)}, and a node serves one run at a time: wait for it to finish"
        if shared:
            why = (
                f"is using the spare on {shared[0]}: wait for it to finish, or make a new plan"
                f" (`{plan.command}`), which picks another spare if there is one"
            )
        raise Refused("busy", f"run {run} ({other.purpose}) {why}")
