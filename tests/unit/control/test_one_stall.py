"""A stall is one incident, and its page says how the rank ended and when things have got worse."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder import records
from gridctl.detect.job.dead_ranks import EXIT
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.health.findings import Finding
from gridctl.model.records import parse
from gridctl.model.recovery.fixes import FOLLOW, NOTHING, Fix, Stall
from gridctl.model.recovery.ladder import Fault
from support.samples.runbook_world import node, rank, status
from support.services.notices import NotifierHarness, config, served

FROZEN = Fault(kind="stopped", text="rank 1 on n2 is stopped by a signal", since_unix_s=1.0, node="n2")


@pytest.fixture
def state(tmp_path):
    made = JournalState(Home.at(tmp_path), "test")
    yield made
    made.close()


def see(state, *states, hang_unix_s=None, **more):
    """Show a new controller a job with these ranks on n1, n2 and so on, or a hang. Return the incidents."""

    async def propose(*_):
        return True

    async def look():
        monitor = IncidentMonitor(state, StepLog(), propose)
        ranks = [rank(n, job="lm", world_size=len(states), state=s, **more) for n, s in enumerate(states)]
        monitor.nodes_changed(node(status(f"n{r.rank + 1}", ranks=[r])) for r in ranks)
        if hang_unix_s is not None:
            about = {"kind": "silent_hang", "severity": "critical", "layer": "progress", "fault": "app"}
            monitor.report(Finding(t_unix_s=hang_unix_s, node="", device="node", job="lm", **about))
        await monitor.close()

    asyncio.run(look())
    return state.incidents.all()


@pytest.mark.parametrize("hang", ["", "before", "after"])
def test_a_frozen_rank_that_is_fenced_is_one_incident(state, hang):
    see(state, hang_unix_s=5.0 if hang == "before" else None)
    records.begin(state, "lm", FROZEN)
    see(state, hang_unix_s=5.0 if hang == "after" else None)
    for _ in range(2):
        (incident,) = see(state, "standing", "lost")
    assert (incident.kind, incident.node) == ("rank_died", "n2")
    assert incident.title == f"lm is stalled: {FROZEN.text}"
    assert state.incidents.open_for("n2", "lm") == incident
    assert records.is_left_to_detection(incident)
    assert [i.state for i in see(state, "training", "training")] == ["open"]
    assert [i.state for i in see(state, "training", "training", t_step_unix_s=time.time())] == ["closed"]


def test_other_causes_keep_their_own_incidents(state):
    see(state, hang_unix_s=0.5)  # from before the freeze
    records.begin(state, "lm", FROZEN)
    found = see(state, "standing", "standing", "lost")
    assert [(i.kind, i.node) for i in found] == [("silent_hang", ""), ("job_hung", ""), ("rank_died", "n3")]


def test_a_job_that_was_given_up_keeps_its_incident_open(state):
    records.begin(state, "lm", FROZEN)
    records.give_up(state, "lm", [FROZEN.text, "no rung is left"])
    see(state, "standing", "lost")
    assert [(i.kind, i.state) for i in see(state)] == [("job_hung", "open")]


def pages(home, script):
    """Run `script(harness)`, a generator; return the bodies that were sent at each of its yields."""

    async def run():
        async with served() as web:
            harness, sent = NotifierHarness(home, config(f'kind = "webhook"\nurl = "{web.url}"')), []
            for _ in script(harness):
                for _ in range(2):
                    await harness.notifier.tick()
                    await asyncio.gather(*harness.notifier._sending.values())
                sent.append([body for _, body, _, _ in web.received])
                web.received.clear()
            await harness.close()
            return sent

    return asyncio.run(run())


@pytest.mark.parametrize("cause", ["killed by SIGKILL", "raised an exception: KeyError: 'x'"])
def test_the_page_of_a_dead_rank_says_how_it_ended(tmp_path, cause):
    def script(harness):
        harness.incident(title="a rank died on n1", kind="rank_died", t_unix_s=time.time() - 100)
        harness.state.write(parse("note", {"incident": "i-1", "text": f"{EXIT}rank 1 on n1: {cause}"}))
        yield

    ((page,),) = pages(tmp_path, script)
    assert f"a rank died on n1: {cause}" in page["subject"]
    assert f"rank 1 on n1: {cause}" in page["text"]


WATCH = Fix(action=NOTHING, text="watch it"), None
MOVE = Fix(action="hot-swap", text="move llm", job="llm", incident="i-1"), None
RECOVER = Fix(action="recover-node", text="replace rank 1", job="llm")
STALL, BRIEF = (RECOVER, 60.0), (RECOVER, -3600.0)
TAKEN_UP, OF_ANOTHER = (Fix(action=FOLLOW, text="wait"), 60.0), (replace(RECOVER, incident="i-2"), 60.0)


@pytest.mark.parametrize(
    ("recovery", "updates"),
    [
        ([WATCH, MOVE, MOVE, STALL, MOVE, STALL, WATCH], [1, 3]),
        ([STALL, MOVE, STALL], []),
        ([BRIEF, STALL], []),
        ([MOVE, BRIEF, TAKEN_UP, OF_ANOTHER, MOVE], []),
        ([MOVE, TAKEN_UP, STALL], [2]),
    ],
)
def test_a_more_urgent_recommendation_is_told_once(tmp_path, recovery, updates):
    def script(harness):
        harness.incident(t_unix_s=time.time() - 100)
        for fix, for_s in recovery:
            stalls = {"llm": Stall(job="llm", cause="", fix=fix, since_unix_s=time.time() - (for_s or 0))}
            inputs = SimpleNamespace(fix_of=lambda _, fix=fix: fix, stalls=stalls if for_s else {})
            harness.notifier.fix_inputs = lambda _, inputs=inputs: inputs
            yield

    first, *later = pages(tmp_path, script)
    assert [body["event"] for body in first] == ["opened"]
    told = [(at, body) for at, bodies in enumerate(later, 1) for body in bodies]
    assert [(at, body["event"]) for at, body in told] == [(at, "updated") for at in updates]
    for at, body in told:
        assert recovery[at][0].text in body["text"]
        assert ("now stalled" in body["subject"]) == (recovery[at] is STALL)
