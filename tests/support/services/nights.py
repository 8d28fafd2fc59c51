"""Write the records of faults and their recoveries into a journal."""

import time
from typing import Any

import msgspec

from gridctl.journal.state import POLICY, JournalState, close_incident
from gridctl.model.plans import Cost, Plan
from gridctl.model.records import parse
from gridctl.model.recovery.ladder import Fault, LadderEvent

FIRST_FAILURE = "rank 3 on n2: killed by SIGKILL"


class Night:
    """The records are about `job`, on n2."""

    def __init__(self, state: JournalState, job: str = "llm") -> None:
        self.state, self.job = state, job

    def open(self, name: str, kind: str, node: str = "n2", **more: Any) -> None:
        about = {"incident": name, "state": "open", "kind": kind, "node": node, "job": self.job}
        self.state.write(parse("incident", {**about, "title": f"{kind} on {node}", **more}))
        self.finding(name, kind, "a symptom")

    def finding(self, name: str, kind: str, why: str, record: str = "finding", **more: Any) -> None:
        about = {"incident": name, "type": record, "kind": kind, "node": "n2", "device": "node", "why": [why]}
        self.state.write(parse(record, {**about, "severity": "critical", "t_unix_s": time.time(), **more}))

    def hardware(self, name: str) -> None:
        self.open(name, "ecc", job="")
        self.finding(name, "ecc", "Xid 48", "decision", decision="swap_now")

    def note(self, name: str, text: str, **more: Any) -> None:
        self.state.write(parse("note", {"incident": name, "text": text, **more}))

    def ladder(self, name: str, event: str, **fields: Any) -> None:
        found = msgspec.to_builtins(LadderEvent(event=event, **fields))
        self.note(name, f"ladder: {event}", job=self.job, node="n2", ladder=found)

    def trouble(self, name: str, kind: str = "signal") -> None:
        self.ladder(name, "trouble", trouble=Fault(kind=kind, text=FIRST_FAILURE, since_unix_s=time.time()))

    def give_up(self, name: str) -> None:
        self.finding(name, "job_failed", f"{FIRST_FAILURE}; no rung is left")
        self.ladder(name, "gave-up")

    def run(self, name: str, runbook: str, steps_lost: int = 0, who: str = POLICY, **more: Any) -> str:
        run = f"r-{self.state.seq}"
        plan = Plan(
            id=f"p{run}",
            runbook=runbook,
            incident=name,
            who=who,
            node="n2",
            job=self.job,
            devices=[],
            created_unix_s=time.time(),
            expires_unix_s=time.time() + 300,
            steps=[],
            relied_on={},
            standing=runbook.startswith("recover"),
            cost=Cost(steps_lost=steps_lost, pause_s=0, preparation_s=0, state_bytes=0),
            **more,
        )
        self.state.write(parse("plan", {"incident": name, "plan": msgspec.to_builtins(plan)}))
        self.state.write(
            parse("gate", {"incident": name, "plan": plan.id, "run": run, "who": who, "reason": "x"})
        )
        self.end(name, run, "running")
        return run

    def end(self, name: str, run: str, state: str = "done") -> None:
        about = {"incident": name, "run": run, "plan": f"p{run}", "node": "n2", "job": self.job}
        self.state.write(parse("run", {**about, "state": state, "who": POLICY, "code": "", "text": ""}))
        if state == "done":
            close_incident(self.state, name, f"run {run} is done")

    def recovery(self, name: str, stalled_s: float = 12.0, steps_lost: int = 0, kind: str = "signal") -> None:
        """A whole fault, with its restart."""
        self.open(name, "job_failed")
        self.trouble(name, kind)
        run = self.run(name, "restart", steps_lost)
        self.ladder(name, "tried", rung="restart", run=run)
        self.end(name, run)
        self.ladder(name, "recovered", rung="restart", run=run, stalled_s=stalled_s)
