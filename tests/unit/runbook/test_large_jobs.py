"""Plans grow in proportion to the ranks, and those of earlier releases still run."""

import random
from itertools import accumulate
from typing import Any

import msgspec
import pytest

from gridagent.node.api import BODY_BYTES_MAX
from gridagent.wire import Cadence, Checkpointing, HandoverJoin, Protection, Replication, Schedule, Snapshot
from gridctl.errors import Refused
from gridctl.model.fleet import jobs
from gridctl.model.plans import Call, Plan, Request, Step
from gridctl.model.policy import Policy
from gridctl.model.runbooks import ROLLBACK
from gridctl.runbook import checkpointing, degrade, fence, replication
from gridctl.runbook.engine.dry_run import dry_run
from gridctl.runbook.engine.events import OpEnded, Send, Started
from gridctl.runbook.engine.gates import digest
from gridctl.runbook.engine.machine import Checks, Pending, RunState, advance
from gridctl.runbook.engine.references import member_lists, resolve
from gridctl.runbook.engine.scope import scope_of
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import members_of, select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots
from support.samples.large_jobs import as_before, large_fleet
from support.samples.runbook_world import (
    JOB,
    NOW,
    FakeFleet,
    fleet,
    launch,
    node,
    plan_for,
    report,
    slots_of,
    status,
)
from support.work import peak_bytes

SERIES = "0" * 16
PROTECTED = Protection(attempts=True, replication=Replication(SERIES, Cadence(10)))
HANDOVERS = ("hot-swap", "recover-rank", "recover-node", "standby-add", ROLLBACK)


def handover(runbook: str, ranks: int, **reported: Any) -> Plan:
    nodes = large_fleet(ranks, 9 if runbook.startswith("recover") else -1, protection=PROTECTED)
    stored = StoredSnapshots([Copy("n1", Snapshot(SERIES, at, 0, 40)) for at in range(ranks)])
    request = Request(runbook=runbook, node="n2")
    chosen = select(request, nodes, Policy(), snapshots=stored if runbook == ROLLBACK else slots_of(nodes))
    reports = [report(member.rank, **reported) for member in chosen.reporters]
    launches = [launch(move.rank) for move in chosen.moves]
    return build(chosen, reports, launches, nodes, Policy(), ids=("p", "h", "i"), now_unix_s=NOW)


def command(runbook: str, ranks: int) -> Plan:
    nodes, first = large_fleet(ranks, protection=PROTECTED), report(0, portions=[4] * ranks)
    request, (job,) = Request(runbook=runbook, node="n2", job=JOB, rank=9, speed=0.5), jobs(nodes.values())
    saving = Checkpointing(SERIES, "t", "0" * 64, Schedule(every_steps=10))
    commands = {
        "replicate": replication.build(job, Cadence(10), nodes, first, SERIES, "cd" * 32),
        "checkpoint": checkpointing.build(job, saving, nodes, first, "escrow"),
        "shares": degrade.shares(request, members_of(job, nodes), first, first),
        "fence": fence.build(request, job, nodes),
    }
    return commands[runbook].plan(request, nodes, Policy(), ("p", "i"), NOW)


def joins(plan: Plan) -> list[dict[str, Any]]:
    results, members = {"open": [{"store_host": "h", "store_port": 1, "nonce": "n"}]}, member_lists(plan)
    calls = next(step.calls for step in plan.steps if step.name == "join")
    return [resolve(call.args, results, {}, members) for call in calls]


@pytest.mark.parametrize("runbook", [*HANDOVERS, "replicate", "checkpoint", "shares", "fence"])
def test_a_plan_and_its_dry_run_are_linear(runbook: str) -> None:
    plans = [(handover if runbook in HANDOVERS else command)(runbook, ranks) for ranks in (64, 256, 1024)]
    small, medium, large = (len(msgspec.json.encode([plan, dry_run(plan, {})])) for plan in plans)
    assert medium < 4.2 * small
    assert large < 4.2 * medium


def test_plain_survivors_get_a_short_list_of_members() -> None:
    found = joins(plan_for(large_fleet(1024)))
    assert max(len(msgspec.json.encode(join)) for join in found) < BODY_BYTES_MAX / 4
    assert msgspec.convert(found[0], HandoverJoin).join_deadline_s > 300
    for join in found:
        plain = join["me"]["role"] == "survivor" and join["me"] != join["chair"]
        assert len(join["members"]) == (17 if plain else 1032)


def test_a_job_beyond_a_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Refused, match="raise the limit"):
        handover("hot-swap", 64, file_shortage="raise the limit")
    monkeypatch.setattr("gridctl.runbook.swap.plan._ORDER_BYTES", (1 << 20) - 1000)
    with pytest.raises(Refused, match="an agent accepts 1000"):
        handover("hot-swap", 64)


def test_an_earlier_plan_keeps_its_digest_and_resumes_with_the_same_calls() -> None:
    plan = plan_for(fleet())
    stored = msgspec.json.decode(msgspec.json.encode(as_before(plan)), type=Plan)
    assert digest(stored) == stored.digest != plan.digest
    everyone = max((join["members"] for join in joins(plan)), key=len)  # an earlier plan has no short lists
    assert joins(stored) == [join | {"members": everyone} for join in joins(plan)]
    world = FakeFleet(stored, crash_after=12)
    assert world.drive_to_end() == "running"
    world.crash_after = 1000
    assert world.drive_to_end() == "done"


def test_the_lease_covers_the_whole_job_and_no_idle_node() -> None:
    nodes = large_fleet(24) | {"n9": node(status("n9"))}
    assert scope_of(handover("hot-swap", 24), nodes).nodes == {"n0", "n1", "n2", "n3"}
    assert scope_of(command("fence", 24), nodes).voters == {"n1", "n2", "n3"}


@pytest.mark.parametrize("code", ["", "not-found", "busy"])
def test_a_reply_does_not_copy_the_other_replies(code: str) -> None:
    calls = [Call(node="n1", url="", kind="job.describe", tolerate=["not-found"])] * 2048
    plan = msgspec.structs.replace(plan_for(fleet()), steps=[Step(name="ask", text="", calls=calls)])
    first, effects = advance(RunState(run="r", plan=plan, checks=Checks({}, {})), Started("ann"))
    replies = [
        OpEnded(send.op, not code, code=code, began=not code) for send in effects if isinstance(send, Send)
    ]
    states = [first]  # all are kept, so that every copy counts

    def answer() -> None:
        for reply in replies:
            states.append(advance(states[-1], reply)[0])

    assert peak_bytes(answer) < 4000 * len(calls)
    assert states[-1].progress.state == ("aborted" if code == "busy" else "done")


def test_pending_operations_behave_like_an_immutable_set() -> None:
    rng, ops = random.Random(1), [f"r.ask.{at}" for at in range(70)]
    replies = [OpEnded(op, True) for op in rng.sample(ops, len(ops))]
    for count, pending in enumerate(list(accumulate(replies, Pending.after, initial=Pending.of(ops)))):
        assert {op for op in (*ops, "other") if op in pending} == {reply.op for reply in replies[count:]}
        assert (pending.replies(), bool(pending)) == (replies[:count], count < len(ops))
