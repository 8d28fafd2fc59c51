"""The leader is killed, frozen or cut off during a run; the next one finishes it, bit-identically."""

import random
from collections import Counter
from contextlib import closing
from itertools import product
from typing import Any

import pytest

from gridagent.common.journal import Record, read
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.control.failover.leadership import FENCES_PER_TERM
from gridctl.model.plans import Gate, Plan
from gridctl.model.runs import ENDS, Run
from support.fleets.controllers import FAULTS, Pager, Trio, controllers, surely
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.swap_fleet import controller_of, wait_for
from support.services.postgres import Postgres

SWAP = ("engage", "cordon", "reserve", "specialise", "open", "join", "cut", "watch", "release", "end")
TAKEOVER = ("incident", "decision", "plan", "gate", "open", "join", "cut", "watch")
CASES = [*product(["swap"], SWAP, FAULTS), *product(["takeover"], TAKEOVER, FAULTS)]
SEEDS_PER_JOB = 9
YES = Gate(who="ann", reason="drill", yes=True)


class Exercise:
    """Rank 1 goes back and forth between n2 and n5."""

    def __init__(self, it: Drill, trio: Trio) -> None:
        self.it, self.trio = it, trio

    def case(self, what: str, phase: str, fault: str, seed: int) -> None:
        print(f"seed {seed}: {what}, {fault} at {phase}")
        it, trio, dice = self.it, self.trio, random.Random(seed)
        source, state = it.run.ranks[1].agent.name, dice.choice(["started", "started", "done"])

        def is_phase(record: Record) -> bool:
            return record.kind == phase or (record.data.get("step"), record.data.get("state")) == (
                phase,
                state,
            )

        it.park(5 if source == "n2" else 2)
        if what == "takeover":
            self.finish(self.start(runbook="standby-add", rank=1))
            it.hold()
        before = {run.id for run in self.runs()}
        struck = trio.strike_after(fault, is_phase)
        if what == "swap":
            starting = it.fleet.pool.submit(self.start, node=source)  # a frozen leader may owe the answer
        else:
            it.kill(1)
            it.release()
        wait_for("the leader is struck", struck.is_set)
        trio.leader()
        if dice.random() < 0.5:  # the old leader comes back while the new one works
            trio.heal()
        self.finish(wait_for("a run begins", lambda: [r.id for r in self.runs() if r.id not in before])[0])
        trio.heal()
        if what == "swap":
            starting.result()
        assert len(self.runs()) == len(before) + 1
        assert it.run.ranks[1].agent.name != source
        agent = it.fleet.agents[source].client()
        surely(lambda: agent.status().cordoned and self.client().request(routes.UNCORDON, YES, source))

    def client(self) -> Client:
        self.it.client = Client(self.trio.leader().home)
        return self.it.client

    def runs(self) -> list[Run]:
        return surely(lambda: self.client().view("runs", Run))

    def start(self, **request: Any) -> str:
        plan: Plan = surely(lambda: self.client() and self.it.plan(**request))
        gate = Gate(digest=plan.digest, who="ann", reason="drill", yes=True)

        def apply() -> Run:
            begun = [run for run in self.runs() if run.plan == plan.id]
            return begun[0] if begun else self.client().apply(plan.id, gate)

        return surely(apply).id

    def finish(self, name: str) -> None:
        wait_for(
            "the run ends", lambda: any(r.id == name and r.state in (*ENDS, "held") for r in self.runs())
        )
        run = self.it.ended(name)
        assert (run.state, run.text) == ("done", "")

    def check_nothing_twice(self, takeovers: int) -> None:
        records = self.trio.records()
        steps = [(r.data["run"], r.data["step"], r.data["state"]) for r in records if r.kind == "step"]
        assert {count for step, count in Counter(steps).items() if step[2] == "done"} == {1}
        deaths = {r.data["incident"] for r in records if r.data.get("kind") in ("rank_died", "rank_silent")}
        assert len(deaths) == takeovers
        runs = {run for run, _, _ in steps}
        for agent in self.it.fleet.agents.values():
            accepted = [r.data["request"] for r in read(agent.home / "ops") if "request" in r.data]
            ours = [op for op in accepted if op["run"] in runs]
            assert ours or agent.name == "n4"
            calls = Counter((op["run"], op["kind"], str(op.get("args"))) for op in ours)
            assert [call for call, count in calls.items() if count > 1] == []
            terms = [op["fence"] // FENCES_PER_TERM for op in ours]
            assert terms == sorted(terms), "an earlier leader acted after a later one"


def exercise(fleet: CrashFleet, server: Postgres, cases: list[tuple[str, str, str]]) -> None:
    with closing(Pager()) as pager, drill(fleet, Job("ddp"), spares=0) as it:
        it.run.pace(0.2)
        it.home.notify_file.write_text(pager.config)
        try:
            with controllers(server, it.home) as trio:
                made = Exercise(it, trio)
                for case in cases:
                    made.case(*case, seed=CASES.index(case))
                trio.check()
                made.check_nothing_twice(sum(what == "takeover" for what, _, _ in cases))
                pager.check(trio.records)
                # Only a sender that is killed or frozen between a delivery and its record may cause a repeat.
                assert pager.pages.total() - len(pager.pages) <= sum(f != "cut-off" for _, _, f in cases)
        finally:
            it.client = controller_of(it.home)
        assert it.finish() == 0


def test_a_sample(crashing: CrashFleet, server: Postgres) -> None:
    exercise(crashing, server, [("swap", "cut", "frozen")])


@pytest.mark.rotating
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("first", range(0, len(CASES), SEEDS_PER_JOB))
def test_every_fault_at_every_phase(server: Postgres, first: int) -> None:
    with closing(CrashFleet(nodes=5)) as fleet:
        exercise(fleet, server, random.Random(0).sample(CASES, len(CASES))[first : first + SEEDS_PER_JOB])
