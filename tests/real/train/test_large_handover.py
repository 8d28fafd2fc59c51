"""Handovers of large jobs: 1,024 light members over real sockets, and 16 ranks that train."""

import os
import resource
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent import wire
from gridagent.common.local.agent_link import Link
from gridagent.node.ops.handover import MEETS_AT_ONCE
from gridagent.train.handover.events import Phase
from gridagent.train.handover.messages import Arm, Commit, Go
from gridctl.errors import Refused
from gridctl.model import fleet as model
from gridctl.model.plans import Request
from support.fleets.agents import Fleet, wait_for, world
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import Job, assert_same
from support.fleets.recoveries import apply, watched
from support.fleets.swap_fleet import controller_of
from support.protocol.crowd import DEADLINE_S, HANDOVER, MOVED, Crowd

__all__ = ["world"]
RANKS = 1024


@pytest.fixture
def crowd(tmp_path: Path) -> Iterator[Crowd]:
    before = set(threading.enumerate())
    with closing(Crowd(RANKS, tmp_path)) as made:
        yield made
    for thread in set(threading.enumerate()) - before:
        if thread.name == "gridagent-star":
            thread.join(DEADLINE_S)
            assert not thread.is_alive()


def phases(crowd: Crowd) -> set[Phase]:
    return {member.phase for member in crowd.members.values()}


def test_a_commit_takes_seven_messages_a_member_and_no_thread(crowd: Crowd) -> None:
    before = set(threading.enumerate())
    crowd.join()
    assert len(set(threading.enumerate()) - before) == 3  # accepting, reading, and the members' own
    report = crowd.cut()
    assert (report.outcome, report.epoch, phases(crowd)) == ("commit", 1, {Phase.RUNNING})
    assert report.owners == tuple((rank, f"target:{rank}") for rank in range(RANKS - MOVED, RANKS))
    assert crowd.messages == 7 * (RANKS + MOVED)


def test_damaged_state_aborts_for_all(crowd: Crowd) -> None:
    crowd.damaged = "target:1020"
    crowd.join()
    report = crowd.cut()
    assert (report.outcome, report.epoch, phases(crowd)) == ("abort", 0, {Phase.ABORTED})
    assert report.reason.startswith("rank 1020: restored state differs")


@pytest.mark.parametrize(
    ("party", "message", "outcome", "phase"),
    [
        ("survivor:700", Go, "abort", Phase.ABORTED),
        ("target:1023", Commit, "returned", Phase.RETURNED),
        ("survivor:1", Commit, "dead", Phase.DEAD),
    ],
)
def test_a_member_dies(crowd: Crowd, party: str, message: type, outcome: str, phase: Phase) -> None:
    crowd.dies = party, message
    crowd.join()
    report = crowd.cut()
    assert (report.outcome, report.reason, phases(crowd)) == (outcome, f"{party} is gone", {phase})


def test_peers_that_stop_halfway_delay_no_other(crowd: Crowd) -> None:
    listener = crowd.channels.listen()
    with socket.create_connection((listener.host, listener.port)) as slow:
        slow.sendall(b"half a key")
        crowd.join()
    crowd.sockets["survivor:0"]._sock.sendall(b"\0\1\0\0\0the start of a long frame")
    crowd.dies = "target:1023", Arm
    assert crowd.cut().reason == "target:1023 is gone"


def test_the_limit_on_open_files_is_raised_or_named() -> None:
    script = """if True:
        import os, resource
        from gridagent.common.host.open_files import make_room
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 1000))
        assert not make_room(600)
        files = [os.dup(1) for _ in range(600)]
        print(make_room(600))
    """
    said = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, text=True).stdout
    assert "cannot raise its limit of 1000: restart it with at least" in said


@pytest.mark.rotating
def test_agents_relay_all_key_exchanges_a_few_at_a_time(world: Fleet, crowd: Crowd) -> None:
    agents = {"chair": world.agent("n1").start(), "others": world.agent("n2").start()}
    chair = wire.Member("survivor", RANKS, "n1", agents["chair"].url, "chair")
    others = [wire.Member(p.role, p.rank, "n2", agents["others"].url, "others") for p in crowd.plan.members]
    order = wire.plain(wire.HandoverOpen(HANDOVER, "j", 0, 1, [chair, *others]))
    links: dict[str, Link] = {}
    turns = threading.Semaphore(MEETS_AT_ONCE)

    def answer(args: dict[str, Any]) -> Any:
        assert turns.acquire(blocking=False)
        threading.Event().wait(0.02)  # as beside a busy training thread, so that callers pile up
        reply = crowd.channels.meet(msgspec.convert(args, wire.MeetRequest))
        turns.release()
        return wire.plain(reply)

    def meet(request: wire.MeetRequest) -> wire.MeetReply:
        args = {"url": chair.url, **wire.plain(request)}
        return msgspec.convert(links["others"].request("meet", args, DEADLINE_S), wire.MeetReply)

    def attach(session: str) -> None:
        agent, hello = agents[session], wire.Hello("rank", session, os.getpid(), "j", len(links), RANKS)
        link = links[session] = Link(str(agent.home / "agent.sock"), lambda: hello)
        link.handlers = {"open": lambda _: {}, "meet": answer}
        link.start()
        wait_for("the session is known", lambda: world.known(agent, session))
        agent.client().lease()
        assert agent.client().op("handover.open", {"session": session, **order}, job="j").state == "done"

    try:
        for session in agents:
            attach(session)
        with ThreadPoolExecutor(200) as pool:
            crowd.join(meet, pool.map)
    finally:
        for link in links.values():
            link.close(wire.Farewell("finished"))
    assert crowd.cut().outcome == "commit"


@pytest.mark.rotating
@pytest.mark.timeout(900)
def test_a_swap_among_16_ranks_is_bit_identical() -> None:
    job = Job("ddp", args=("attempt",), world=16, steps=80)
    with closing(CrashFleet(9)) as fleet:
        fleet.per_node = 2
        control = fleet.control(job)
        run = fleet.start(job)
        run.left = [fleet.park(run), fleet.park(run)]
        run.wait_sessions()
        client = controller_of(fleet.home())
        try:
            wait_for(
                "all ranks are seen", lambda: [len(j.ranks) for j in client.view("jobs", model.Job)] == [16]
            )
            wait_for("both spares are seen", lambda: len(client.view("spares", model.Spare)) == 2)
            run.pace(1.0)
            run.limit(job.steps - 1)
            plan = apply(client, run, "n4")
            assert plan.bit_identical, plan.blockers
            moved = {(rank.rank, rank.epoch) for rank in fleet.node(9).client().status().ranks}
            assert moved == {(6, 1), (7, 1)}
            assert_same(run, run.finish(), control)
        finally:
            client.stop()
            client.close()


@pytest.mark.rotating
def test_a_hard_limit_on_open_files_blocks_the_plan(crashing: CrashFleet) -> None:
    with watched(crashing, Job("ddp", steps=5000), "kill:late:4999:1") as (client, run):
        run.pace(0.2)
        run.wait_step(3)
        resource.prlimit(run.ranks[1].process.pid, resource.RLIMIT_NOFILE, (100, 100))
        wait_for(
            "the job is seen",
            lambda: [j for j in client.view("jobs", model.Job) if j.name == run.name and len(j.ranks) == 3],
        )
        wait_for("the spare is seen", lambda: client.view("spares", model.Spare))
        with pytest.raises(Refused) as refused:
            client.plan(Request(node="n2", job=run.name, who="ann"))
        assert [blocker.code for blocker in refused.value.blockers] == ["file-limit"]
        for process in run.processes():
            process.kill()
            process.wait(DEADLINE_S)
