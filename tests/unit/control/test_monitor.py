"""The controller's incident monitor, including changes of the wall clock."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import read
from gridagent.wire import NodeStatus, RankStatus, StreamRecord
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.incidents import monitor
from gridctl.detect.job.dead_ranks import ENDED, REPLACED, RESUMED
from gridctl.home import Home
from gridctl.journal.state import JournalState, close_incident
from gridctl.model.fleet import Node
from gridctl.model.health.findings import Decision, Verdict
from gridctl.model.records import parse
from gridctl.model.runs import Incident
from support.samples.runbook_world import fleet, node, plan_for, rank, status
from support.set_clock import SetClock


class Clock:
    """A machine's wall clock, which can be set, and its monotonic clock."""

    def __init__(self) -> None:
        self.wall_s, self.monotonic_s = 1_000_000.0, 50.0
        self.port = SetClock(unix_s=lambda: self.wall_s, monotonic_s=lambda: self.monotonic_s)

    def pass_(self, seconds: float) -> None:
        self.wall_s += seconds
        self.monotonic_s += seconds


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.mark.parametrize("set_by_s", [3600.0, -3600.0])
def test_setting_the_clock_neither_causes_nor_hides_a_silent_node(
    tmp_path: Path, clock: Clock, set_by_s: float
) -> None:
    async def propose(*_: object) -> None: ...

    ledger = JournalState(Home.at(tmp_path), "ann-1", clock=clock.port)
    watching = monitor.IncidentMonitor(ledger, StepLog(), propose)

    def beats(count: int) -> None:
        for _ in range(count):
            clock.pass_(1.0)
            beat = {"boot": "b", "seq": int(clock.monotonic_s)}
            watching.feed(
                StreamRecord(seq=1, boot="b", t_unix_s=clock.wall_s, node="n1", kind="beat", v=beat)
            )
            watching.tick()

    def reported() -> list[str]:
        return [str(record.data["kind"]) for record in read(tmp_path / "journal")]

    beats(30)
    clock.wall_s += set_by_s
    watching.tick()
    beats(30)
    assert "blind" not in reported()
    clock.pass_(60.0)
    watching.tick()
    assert "blind" in reported()
    ledger.close()


@pytest.mark.parametrize(
    ("meanwhile", "tries"), [("it passes", 2), ("it lasts", 4), ("it is final", 1), ("somebody closes it", 1)]
)
def test_a_refused_swap_is_tried_again_a_few_times(tmp_path, clock, monkeypatch, meanwhile, tries) -> None:
    monkeypatch.setattr(monitor, "SWAP_RETRIES_S", (0.001,) * 3)
    state = JournalState(Home.at(tmp_path), "ann-1", clock=clock.port)
    proposals = []

    async def propose(incident: Incident, decision: Decision) -> bool:
        proposals.append(decision.node)
        if meanwhile == "somebody closes it":
            close_incident(state, incident.id, "a false alarm")
        return meanwhile == "it passes" and len(proposals) == 2

    async def lose_gpu() -> None:
        watching = monitor.IncidentMonitor(state, StepLog(), propose)
        watching.may_refusal_pass = lambda _: meanwhile != "it is final"
        watching.nodes_changed(fleet().values())
        line = "NVRM: Xid (PCI:0000:8a:00): 79, pid=7, name=train, GPU has fallen off the bus."
        watching.feed(StreamRecord(1, "b", clock.wall_s, "n2", "log", {"source": "kmsg", "line": line}))
        await asyncio.gather(*watching._proposals)

    asyncio.run(lose_gpu())
    state.close()
    assert proposals == ["n2"] * tries


@pytest.mark.parametrize(
    ("state", "is_alive", "hangs"),
    [("training", False, True), ("finished", False, False), ("training", True, False)],
)
def test_busy_gpus_without_steps_are_a_hang_only_while_the_job_runs_and_shows_no_life(
    tmp_path: Path, clock: Clock, state: str, is_alive: bool, hangs: bool
) -> None:
    async def propose(*_: object) -> None: ...

    ledger = JournalState(Home.at(tmp_path), "ann-1", clock=clock.port)
    watching = monitor.IncidentMonitor(ledger, StepLog(), propose)
    watching.is_alive = lambda _: is_alive
    seen = 0

    def second(step: int) -> None:
        nonlocal seen
        clock.pass_(1.0)
        seen += 1
        reported: list[tuple[str, dict[str, object]]] = [
            ("beat", {"boot": "b", "seq": seen}),
            ("sample", {"device": "gpu:0", "v": {"util_pct": 100, "temp_c": 60}}),
        ]
        if step:
            reported.append(("progress", {"job": "lm", "rank": 0, "step": step, "loss": 2.0, "step_s": 1.0}))
        for kind, v in reported:
            watching.feed(StreamRecord(seq=seen, boot="b", t_unix_s=clock.wall_s, node="n1", kind=kind, v=v))
        watching.tick()

    def now(state: str) -> None:
        rank = RankStatus(
            job="lm", rank=0, world_size=1, session="s", pid=7, epoch=0, step=1, connected=True, state=state
        )
        status = NodeStatus(
            node="n1",
            url="u",
            serial="",
            boot_id="b",
            version="1",
            now_unix_s=clock.wall_s,
            gpus=1,
            ranks=[rank],
        )
        watching.nodes_changed([Node(name="n1", url="u", reachable=True, status=status)])

    now("training")
    for step in range(1, 40):
        second(step)
    now(state)
    for _ in range(200):
        second(0)
    kinds = [str(record.data["kind"]) for record in read(tmp_path / "journal") if record.kind == "finding"]
    assert ("silent_hang" in kinds) is hangs
    assert [incident.kind for incident in ledger.incidents.open()] == ["silent_hang"] * hangs
    second(40)
    assert ledger.incidents.open() == [], "it has gone on by itself"
    ledger.close()


class Watching:
    """An incident monitor over synthetic nodes, with a real journal."""

    def __init__(self, folder: Path) -> None:
        self.proposed: list[Decision] = []
        self.ledger = JournalState(Home.at(folder), "ann-1")
        self.monitor = monitor.IncidentMonitor(self.ledger, StepLog(), self._propose)
        self._loop = asyncio.new_event_loop()

    async def _propose(self, _: Incident, decision: Decision) -> bool:
        self.proposed.append(decision)
        return True

    def see(self, *ranks: list[RankStatus], silent: str = "", unreachable: str = "") -> None:
        """Give n1 the first ranks, n2 the next, and so on. The `silent` node has not reported yet."""
        reported = [
            node(status(name, ranks=item), reachable=name != unreachable)
            for name, item in ((f"n{i}", entry) for i, entry in enumerate(ranks, 1))
        ]

        async def change() -> None:
            self.monitor.nodes_changed(
                msgspec.structs.replace(item, status=None, reachable=False) if item.name == silent else item
                for item in reported
            )
            await asyncio.sleep(0)

        self._loop.run_until_complete(change())

    def incidents(self) -> list[tuple[str, str, str]]:
        return [(i.node, i.job, i.state) for i in self.ledger.incidents.all()]

    def close(self) -> None:
        self._loop.run_until_complete(self.monitor.close())
        self._loop.close()
        self.ledger.close()


def stalled_rank(job: str, number: int, **more: Any) -> RankStatus:
    return rank(number, job=job, world_size=2, session=f"{job}{number}", **{"state": "standing", **more})


def recovered(job: str, stepped_s: float = 86_400.0) -> list[RankStatus]:
    """Both ranks in their next generation. Their last step is so long after now."""
    now = {"epoch": 1, "t_step_unix_s": time.time() + stepped_s}
    return [stalled_rank(job, 0, state="training", **now), rank(1, job=job, world_size=2, **now)]


@pytest.fixture
def watching(tmp_path: Path) -> Iterator[Watching]:
    made = Watching(tmp_path)
    yield made
    made.close()


def test_a_death_in_another_job_is_an_incident_of_its_own(watching: Watching) -> None:
    a, b = stalled_rank("a", 1, state="lost"), stalled_rank("b", 1, state="lost")
    watching.see([stalled_rank("a", 0)], [a, stalled_rank("b", 0)])
    watching.see([stalled_rank("a", 0), stalled_rank("b", 0)], [a, b])
    assert watching.incidents() == [("n2", "a", "open"), ("n2", "b", "open")]
    assert [decision.job for decision in watching.proposed] == ["a", "b"]
    first, second = watching.ledger.incidents.all()
    assert [[found["job"] for found in item.findings] for item in (first, second)] == [["a"], ["b"]]


def test_two_ranks_that_die_on_one_node_are_both_reported(watching: Watching) -> None:
    lost = [rank(r, state="lost", session=f"s{r}") for r in (1, 2)]
    watching.see([rank(0, state="standing")], lost)
    (incident,) = watching.ledger.incidents.all()
    assert ["rank 1" in incident.findings[0]["why"][0], "rank 2" in incident.findings[1]["why"][0]] == [
        True
    ] * 2
    assert [decision.why for decision in watching.proposed] == [
        ["lm is stalled at step 50, waiting for ranks 1, 2"]
    ]


@pytest.mark.parametrize(
    ("later", "why"),
    [
        (recovered("a"), RESUMED),
        ([stalled_rank("a", 0, state="lost"), stalled_rank("a", 1, state="lost")], ENDED),
        ([], ENDED),
    ],
)
@pytest.mark.parametrize("restarted", [False, True])
def test_the_incident_of_a_death_closes_with_its_reason(
    tmp_path: Path, later: list[RankStatus], why: str, *, restarted: bool
) -> None:
    watching = Watching(tmp_path)
    watching.see([stalled_rank("a", 0)], [stalled_rank("a", 1, state="lost")])
    if restarted:
        watching.close()
        watching = Watching(tmp_path)
        watching.see(later[:1], later[1:], silent="n1")
        assert watching.incidents() == [("n2", "a", "open")], "n1 has not reported its ranks yet"
    watching.see(later[:1], later[1:])
    (incident,) = watching.ledger.incidents.all()
    assert (incident.state, incident.timeline[-1].what) == ("closed", f"incident closed: a: {why}")
    watching.close()


def test_a_job_does_not_train_again_until_all_its_ranks_have_made_a_step(watching: Watching) -> None:
    watching.see([stalled_rank("lm", 0)], [stalled_rank("lm", 1, state="lost")])
    before = recovered("lm", stepped_s=-60.0)
    after = recovered("lm")
    watching.see(after[:1], before[1:])
    assert watching.incidents() == [("n2", "lm", "open")]
    watching.see(after[:1], after[1:])
    assert watching.incidents() == [("n2", "lm", "closed")]


def test_a_run_that_has_not_ended_closes_its_own_incident(watching: Watching) -> None:
    watching.see([stalled_rank("lm", 0)], [stalled_rank("lm", 1, state="lost")])
    (incident,) = watching.ledger.incidents.all()
    plan = msgspec.structs.replace(plan_for(fleet()), incident=incident.id)
    watching.ledger.write(parse("plan", {"incident": incident.id, "plan": msgspec.to_builtins(plan)}))
    run = {"incident": incident.id, "run": "r1", "plan": "p1", "node": "n2", "job": "lm"}
    watching.ledger.write(parse("run", {**run, "state": "running"}))
    on = recovered("lm")
    watching.see(on[:1], on[1:])
    assert watching.incidents() == [("n2", "lm", "open")]
    watching.ledger.write(parse("run", {**run, "state": "failed"}))
    watching.see(on[:1], on[1:])
    assert watching.incidents() == [("n2", "lm", "closed")]


@pytest.mark.parametrize("restarted", [False, True])
def test_a_second_death_at_the_same_step_needs_an_operator_even_after_a_restart(
    tmp_path: Path, *, restarted: bool
) -> None:
    watching = Watching(tmp_path)
    watching.see([stalled_rank("a", 0)], [stalled_rank("a", 1, state="lost")])
    assert len(watching.proposed) == 1
    if restarted:
        watching.close()
        watching = Watching(tmp_path)
        watching.see([], [], silent="n1")

    def new(state: str) -> RankStatus:
        return msgspec.structs.replace(stalled_rank("a", 1, epoch=1, state=state), session="a1.new")

    watching.see([stalled_rank("a", 0, epoch=1, state="training")], [new("training")])
    watching.see([stalled_rank("a", 0, epoch=1)], [new("lost")])
    assert len(watching.proposed) == (0 if restarted else 1), "nothing is decided about it"
    incident = watching.ledger.incidents.all()[-1]
    assert incident.state == "open"
    assert "a process already died at step" in incident.findings[-1]["why"][-1]
    watching.close()


def test_an_unhandled_death_is_decided_by_the_next_controller(tmp_path: Path) -> None:
    for _ in range(2):
        watching = Watching(tmp_path)
        watching.see([stalled_rank("a", 0)], [stalled_rank("a", 1, state="lost")])
        assert len(watching.proposed) == 1
        assert watching.incidents() == [("n2", "a", "open")]
        assert [moment.kind for moment in watching.ledger.incidents.all()[0].timeline] == [
            "incident",
            "finding",
            "decision",
        ], "nothing is journaled twice"
        watching.close()


def moved(node_of_rank_1: str, state: str, epoch: int) -> list[list[RankStatus]]:
    """Job a has two ranks; the second one moves to another node in generation 1."""
    now = {"epoch": epoch, "t_step_unix_s": time.time() + 1.0}
    new = msgspec.structs.replace(stalled_rank("a", 1, state=state, **now), session=f"a1.{epoch}")
    first = stalled_rank("a", 0, state="standing" if state == "lost" else state, **now)
    return [[first], [], [new]] if node_of_rank_1 == "n3" else [[first], [new], []]


def test_the_incident_of_a_death_closes_once_its_rank_has_a_new_process_which_died_elsewhere(
    watching: Watching,
) -> None:
    watching.see(*moved("n2", "lost", 0))
    watching.see(*moved("n3", "lost", 1))  # it trained between two polls
    assert watching.incidents() == [("n2", "a", "closed"), ("n3", "a", "open")]
    first, _ = watching.ledger.incidents.all()
    assert first.timeline[-1].what == f"incident closed: a: {REPLACED}"
    watching.see(*moved("n3", "training", 2))
    assert watching.incidents() == [("n2", "a", "closed"), ("n3", "a", "closed")]


def test_a_silent_rank_incident_becomes_rank_died_once_the_death_is_known(watching: Watching) -> None:
    ranks = [[stalled_rank("a", 0)], [stalled_rank("a", 1)]]
    watching.see(*ranks)
    watching.see(*ranks, unreachable="n2")
    assert [(i.kind, i.title) for i in watching.ledger.incidents.all()] == [
        ("rank_silent", "a rank on n2 does not answer")
    ]
    watching.see([stalled_rank("a", 0)], [stalled_rank("a", 1, state="lost")])
    (incident,) = watching.ledger.incidents.all()
    assert (incident.kind, incident.title, incident.state) == ("rank_died", "a rank died on n2", "open")
    assert "incident open: a rank died on n2" in [moment.what for moment in incident.timeline]


def test_an_old_verdict_is_not_journaled_again_once_the_node_is_monitored(tmp_path):
    for unmonitored in ("no source works", ""):
        state = JournalState(Home.at(tmp_path), "ann-1")
        watching = monitor.IncidentMonitor(state, StepLog(), None)
        watching._conditions._unmonitored["n1"] = unmonitored
        watching._handle_output(Verdict(t_unix_s=5.0, node="n1", device="node", kind="healthy"))
        state.close()
    assert [r.data["kind"] for r in read(Home.at(tmp_path).journal) if r.kind == "finding"] == ["blind"]
