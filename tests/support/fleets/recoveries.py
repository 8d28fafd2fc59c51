"""A job with a planned fault under a real controller, and its recovery."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from gridagent.common.journal import read, verify
from gridctl.client.api import Client
from gridctl.model import fleet as model
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.runs import ENDS, Incident
from gridctl.model.runs import Run as OperatorRun
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import Job, Run
from support.fleets.swap_fleet import controller_of, wait_for


@contextmanager
def watched(crashing: CrashFleet, job: Job, fault: str, policy: str = "") -> Iterator[tuple[Client, Run]]:
    """The job with its steps as attempts and one fault, under a controller, with a spare on n5."""
    home = crashing.home()
    home.policy_file.write_text(policy)
    client = controller_of(home)
    run = crashing.start(replace(job, args=(*job.args, "attempt", f"fault={fault}")), hold=None)
    run.left = [crashing.park(run)]
    left = ""
    try:
        yield client, run
        assert verify(home.journal).ok
    except BaseException:
        messages = [
            (record.kind, record.data.get("text") or record.data.get("why")) for record in read(home.journal)
        ]
        print(*messages, home.log.read_text(errors="replace")[-2000:], sep="\n")
        left = next((r.id for r in client.view("runs", OperatorRun) if r.state not in ENDS), "")
        raise
    finally:
        client.stop()
        client.close()
        for process in run.processes():
            process.kill()
        crashing.let_go(left)
        crashing.check_and_clear()


def wait_stalled(client: Client, run: Run) -> list[int]:
    """Wait until the controller reports the job as stalled; return the stalled ranks."""

    def poll() -> list[int]:
        jobs = [job for job in client.view("jobs", model.Job) if job.name == run.name]
        if not jobs or jobs[0].state != "standing":
            return []
        return [rank.rank for rank in jobs[0].ranks if rank.state == "standing"]

    return wait_for("the job stalls", poll)


def apply(client: Client, run: Run, node: str) -> Plan:
    """Plans, applies and waits; the run must be done."""
    wait_for(
        "a spare is parked", lambda: [s for s in client.view("spares", model.Spare) if s.state == "parked"]
    )
    found = lambda: [i for i in client.view("incidents", Incident) if i.kind == "rank_died"]  # noqa: E731
    if node not in [holder.agent.name for holder in run.ranks.values()]:
        wait_for("the death is an incident", found)
    plan = client.plan(Request(node=node, job=run.name, who="ann"))
    gate = Gate(digest=plan.digest, who="ann", reason="a test", typed=node)
    made = client.apply(plan.id, gate)

    found = wait_for("the run ends", lambda: ended_run(client, made.id))
    if found.code == "out-of-band":  # a job that overflows on purpose
        client.resume(made.id, Gate(who="ann", reason="a test", yes=True))
        found = wait_for("the run ends", lambda: ended_run(client, made.id))
    assert found.state == "done", (found.text, run.logs())
    return plan


def ended_run(client: Client, run: str) -> OperatorRun | None:
    found = client.get("run", run, OperatorRun)
    return found if found.state in (*ENDS, "held") else None
