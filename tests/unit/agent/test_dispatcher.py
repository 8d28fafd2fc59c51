"""Which operations a node accepts: only the lease holder's, one run at a time, and each only once."""

import asyncio
from types import SimpleNamespace

import pytest

from gridagent.errors import OpFailed, Refused
from gridagent.node.ops.dispatcher import HOLD_S, Dispatcher, RunEnd
from gridagent.node.ops.freeze import Freezes
from gridagent.node.ops.lease import Lease
from gridagent.node.ops.oplog import OpLog
from gridagent.node.ops.progress import EXTENDING
from gridagent.wire import OPERATION_S_MAX, FreezeRequest, LeaseRequest, OpRequest

KINDS = "job.describe job.start node.cordon node.reset handover.open handover.join handover.abort".split()


class Agent:
    """Ann holds the lease with fence 3. It is the effect of every kind, and does what the `args` say."""

    def __init__(self, folder):
        self.folder, self.done, self.go_on = folder, [], asyncio.Event()
        self.lease, self.freezes = Lease(folder / "lease", lambda: 0.0), Freezes(folder / "freezes")
        self.lease.acquire(LeaseRequest(holder="ann", fence=3, ttl_s=15))
        self.start()

    def start(self):
        self.log, spool = OpLog(self.folder / "journal"), SimpleNamespace(append=lambda *_: None)
        effects = dict.fromkeys(KINDS, self) | {"run.end": RunEnd()}
        self.dispatcher = Dispatcher(self.log, self.lease, self.freezes, spool, effects, allow_damage=False)

    def check(self, request):
        if request.args.get("unfit"):
            raise Refused("not-found", "no such process")

    async def run(self, request):
        self.done.append(request.id)
        if progress := EXTENDING.get():
            progress.advanced("half")
        if request.args.get("waits"):
            await self.go_on.wait()
        if request.args.get("fails"):
            raise OpFailed("it failed")

    async def ask(self, kind, run="r1", **more):
        """Return the operation's state, or the code of a refusal that left no trace."""
        usual = {"id": f"op{len(self.log.entries)}", "fence": 3, "holder": "ann", "who": "ann"}
        before = (len(self.log.entries), len(self.done))
        try:
            self.status = await self.dispatcher.submit(
                OpRequest(kind=kind, run=run, **usual | more), "", {"lm"}
            )
        except Refused as refused:
            assert (len(self.log.entries), len(self.done)) == before
            self.text = str(refused)
            return refused.code
        return self.status.state

    async def begin(self, kind, run="r1"):
        task = asyncio.create_task(self.ask(kind, run, args={"waits": True}))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return task


@pytest.fixture
def play(tmp_path):
    agent = Agent(tmp_path)
    yield lambda story: asyncio.run(story(agent))
    agent.log.close()


@pytest.mark.parametrize(
    ("kind", "more", "answer"),
    [
        ("node.cordon", {}, "done"),
        ("node.cordon", {"deadline_s": OPERATION_S_MAX}, "done"),
        ("node.cordon", {"fence": 2}, "fenced"),
        ("node.cordon", {"holder": "bob", "fence": 4}, "fenced"),
        ("node.cordon", {"fence": 4}, "no-lease"),
        ("run.end", {"fence": 2}, "fenced"),
        ("job.describe", {"fence": 2}, "done"),
        ("job.start", {"holder": "bob"}, "done"),
        ("node.later", {}, "unknown-op"),
        ("node.cordon", {"id": ""}, "bad-request"),
        ("node.cordon", {"run": ""}, "bad-request"),
        *(("node.cordon", {"deadline_s": s}, "bad-request") for s in (0.0, 1e9, float("nan"))),
        ("node.cordon", {"args": {"damage": "flip"}}, "forbidden"),
        ("node.cordon", {"args": {"unfit": True}}, "not-found"),
    ],
)
def test_only_the_holders_well_formed_operations_run(play, kind, more, answer):
    assert play(lambda agent: agent.ask(kind, **more)) == answer


def test_a_freeze_leaves_only_reading_and_a_stop_nothing(play):
    async def story(agent):
        agent.freezes.put(FreezeRequest(scope="lm", frozen=True, who="ann", reason="x"))
        answers = [await agent.ask(kind) for kind in ("node.cordon", "job.start", "job.describe")]
        assert answers == ["frozen", "frozen", "done"]
        await agent.dispatcher.stop(1.0)
        assert await agent.ask("job.describe") == "stopping"

    play(story)


def test_a_repeat_gets_the_first_answer_even_from_a_deposed_controller(play):
    async def story(agent):
        for fence in (3, 2):
            assert await agent.ask("node.cordon", id="a", fence=fence, args={"fails": True}) == "failed"
            assert (agent.status.error, agent.done) == ("it failed", ["a"])
        assert await agent.ask("node.cordon", id="a") == "bad-request"
        with pytest.raises(Refused, match="never accepted"):
            await agent.dispatcher.wait("b", 0.0)

    play(story)


@pytest.mark.parametrize("kind", ["handover.open", "node.reset"])
def test_a_run_holds_the_node_across_a_restart_until_it_lets_go(play, kind):
    async def story(agent):
        assert [await agent.ask("node.cordon", "r0"), await agent.ask(kind)] == ["done", "done"]
        agent.log.close()
        agent.start()
        assert await agent.ask("run.end", "r0") == "done"
        assert await agent.ask("handover.abort", args={"fails": True}) == "failed"
        assert [await agent.ask("node.cordon", "r2"), await agent.ask("job.start", "r2")] == ["busy", "done"]
        assert await agent.ask("handover.abort") == "done"
        assert await agent.ask("node.cordon", "r2") == "done"
        assert await agent.ask(kind) == await agent.ask("run.end") == "done"
        agent.log.close()
        agent.start()
        late = [await agent.ask(one) for one in (kind, "handover.abort", "node.cordon")]
        assert late == ["run-over", "done", "done"]

    play(story)


def test_a_silent_run_loses_its_hold(play):
    async def story(agent):
        await agent.ask("handover.open")
        agent.dispatcher._hold._until_s -= HOLD_S + 1
        assert await agent.ask("node.cordon", "r2") == "done"

    play(story)


@pytest.mark.parametrize(
    ("kind", "answers"),
    [("handover.join", ["busy", "done"]), ("node.cordon", ["busy", "busy"]), ("job.start", ["done", "done"])],
)
def test_a_running_operation_keeps_other_runs_off_unless_it_only_waits_for_an_ended_run(play, kind, answers):
    async def story(agent):
        running = await agent.begin(kind)
        assert await agent.ask("node.cordon") == "done"
        assert await agent.ask("node.cordon", "r2") == answers[0]
        await agent.ask("run.end")
        assert await agent.ask("node.cordon", "r2") == answers[1]
        agent.go_on.set()
        assert await running == "done"
        assert await agent.ask("node.cordon", "r2") == "done", "its end does not take the node again"

    play(story)


def test_a_join_that_outlives_the_abort_still_keeps_other_runs_off(play):
    async def story(agent):
        running = await agent.begin("handover.join")
        await agent.ask("handover.abort")
        assert await agent.ask("node.cordon", "r2") == "busy"
        assert agent.text.startswith("run r1 holds")
        agent.go_on.set()
        await agent.dispatcher.stop(60.0)
        assert not agent.dispatcher.running
        await running

    play(story)


def test_only_a_caller_who_asks_for_it_is_told_of_progress(play, monkeypatch):
    async def story(agent):
        running = await agent.begin("job.start")
        assert not (await agent.dispatcher.wait("op0", 0.0)).left_s
        assert await agent.ask("job.start", extends=True, args={"waits": True}) == "accepted"
        assert (await agent.dispatcher.wait("op1", 0.0)).progress == "half"
        agent.go_on.set()
        assert await running == "done"

    monkeypatch.setattr("gridagent.node.ops.dispatcher._STATUS_S", 0.0)
    play(story)
