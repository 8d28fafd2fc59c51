"""What refuses a plan or a run, and what must not."""

import asyncio
import contextlib
import time
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.proofs import Prover
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.model.fleet import jobs
from gridctl.model.plans import Gate, Request
from gridctl.model.records import FreezeAudit, PlanRecord
from gridctl.runbook.engine.gates import with_digest
from gridctl.trust import Authority
from support.samples.runbook_world import JOB, fleet, plan_for, rank


@contextlib.asynccontextmanager
async def opened(folder):
    """A real home without nodes, whose policy proves each job at once."""
    home = Home.at(folder)
    Authority.ephemeral(home.trust, "f")
    home.fleet_file.write_text('[fleet]\nname = "f"\n')
    home.policy_file.write_text('auto = "unattended"\n[proofs]\nafter_s = 0\n')
    site = FleetState(home, read_only=False, on_policy=id, on_lease_lost=print)
    try:
        yield site
    finally:
        await site.agents.close()
        site.state.close()


def journal_plan(site, expires_unix_s):
    plan = with_digest(replace(plan_for(fleet()), expires_unix_s=expires_unix_s))
    site.state.write(PlanRecord(incident=plan.incident, plan=msgspec.to_builtins(plan)))
    return plan


@pytest.mark.parametrize(
    ("actions", "code"),
    [
        ([("freeze", JOB)], "frozen"),
        ([("freeze", "fleet")], "frozen"),
        ([("freeze", JOB), ("thaw", "fleet")], "frozen"),
        ([("freeze", "other")], "expired-plan"),
        ([("freeze", JOB), ("thaw", JOB)], "expired-plan"),
    ],
)
def test_a_freeze_that_no_agent_has_heard_of_still_refuses_a_run(tmp_path, actions, code):
    """The plan's age is checked after the freeze."""

    async def apply():
        async with opened(tmp_path) as site:
            plan = journal_plan(site, 0.0)
            for what, scope in actions:
                site.state.write(FreezeAudit(what=what, scope=scope, who="bob", reason="why"))
            gate = Gate(digest=plan.digest, who="ann", reason="why", yes=True)
            await RunManager(site, None, None).apply(plan.id, gate)

    with pytest.raises(Refused) as refused:
        asyncio.run(apply())
    assert refused.value.code == code


class Pool:
    """A planner whose only spare is lent, and not yet parked, while a proof is being planned."""

    def __init__(self):
        self.lent, self.refused, self.parked = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def plan_without_incident(self, request):
        self.lent.set()
        await self.parked.wait()
        return plan_for(fleet())

    async def plan(self, request, poll_only):
        if not self.parked.is_set():
            self.refused.set()
            raise Refused("no-spare", "the one on n4 is lent")
        return plan_for(fleet())


def prover_of(site, pool):
    provable = rank(0, world_size=1)
    provable = replace(provable, protection=replace(provable.protection, structure="s"))
    found = jobs(fleet(n1={"ranks": [provable]}, n2={"ranks": []}, n3={"ranks": []}).values())
    monitor = SimpleNamespace(jobs=found, rank_spikes=SimpleNamespace(take=lambda _: []))
    runs = RunManager(site, pool, monitor)
    return Prover(site, site.ops, monitor, pool, runs), runs


def test_a_plan_gets_the_spare_that_is_being_started_for_a_proof(tmp_path):
    async def check():
        async with opened(tmp_path) as site:
            prover, runs = prover_of(site, pool := Pool())
            await prover.tick()
            await pool.lent.wait()
            planning = asyncio.create_task(runs.plan(Request(node="n2", who="ann")))
            await pool.refused.wait()
            pool.parked.set()
            assert (await planning).job == JOB
            assert prover._watches[JOB].obstacle == "its spares are needed"

    asyncio.run(asyncio.wait_for(check(), 30))


@pytest.mark.parametrize(("left_s", "starts"), [(600, False), (-1, True)])
def test_no_routine_proof_starts_while_a_person_may_apply_a_plan(tmp_path, left_s, starts):
    async def check():
        async with opened(tmp_path) as site:
            journal_plan(site, time.time() + left_s)
            prover, _ = prover_of(site, pool := Pool())
            await prover.tick()
            await asyncio.sleep(0)
            await prover.close()
            return pool.lent.is_set()

    assert asyncio.run(check()) == starts
