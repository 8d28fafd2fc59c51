"""The agent's Unix socket: malformed input, lost processes, channel setup, launch specs and spares."""

import json
import os
import re
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent import wire
from gridagent.common.local import framing
from support.fleets.agents import DEADLINE_S, Agent, Fleet, Refused, SessionPeer, meeting, wait_for, world
from support.marks import first_in_ci

__all__ = ["world"]  # a fixture


@pytest.fixture
def agent(world: Fleet) -> Agent:
    return world.agent().start()


def records(agent: Agent, kind: str) -> list[dict[str, Any]]:
    """Return the values of all spooled records of one kind."""
    lines = [
        line for path in sorted(agent.home.glob("spool/*.jsonl")) for line in path.read_bytes().splitlines()
    ]
    return [record["v"] for record in map(json.loads, lines) if record["kind"] == kind]


def hello(**fields: Any) -> bytes:
    return framing.frame(wire.Hello(**{"role": "spare", "session": "s", "pid": os.getpid(), **fields}))


GARBAGE = {
    "no frame": b"GET / HTTP/1.1\r\n\r\n" * 100,
    "huge frame": b"\xff\xff\xff\xff",
    "not msgpack": b"\x00\x00\x00\x02\xc1\xc1",
    "another message": b"\x00\x00\x00\x01\x80",
    "deeply nested": (100_000).to_bytes(4, "big") + b"\x91" * 100_000,
    "no hello first": framing.frame(wire.Farewell(reason="finished")),
    "newer wire": hello(wire=99),
    "a rank before 0.4.0": hello(role="rank", job="lm", rank=0, world_size=1, facts={"torch": "2.9"}),
    "unknown role": hello(role="root"),
    "a path as its id": hello(session="../../etc/passwd"),
    "another session later": hello() + hello(session="t"),
    "no plain value": hello()
    + framing.frame(
        wire.Phase(handover="h", phase="p", t_unix_s=0.0, detail={"x": msgspec.msgpack.Ext(5, b"")})
    ),
}


@pytest.mark.quick
@pytest.mark.parametrize("name", GARBAGE)
def test_garbage_closes_its_own_connection_only(world: Fleet, agent: Agent, name: str) -> None:
    good = world.peer(agent, job="j", rank=0, world_size=1)
    with socket.socket(socket.AF_UNIX) as bad:
        bad.settimeout(DEADLINE_S)
        bad.connect(str(agent.home / "agent.sock"))
        bad.sendall(GARBAGE[name])
        try:
            assert bad.recv(1) == b""
        except ConnectionResetError:
            pass  # closed with our bytes unread
    assert world.known(agent, good.session)
    assert "was closed" in agent.log
    assert "Traceback" not in agent.log


def test_odd_values_do_no_harm(world: Fleet, agent: Agent) -> None:
    entry = wire.StepEntry(1, float("nan"), float("inf"), float("nan"))
    with socket.socket(socket.AF_UNIX) as odd:
        odd.connect(str(agent.home / "agent.sock"))
        odd.sendall(hello(role="rank", job="a:b", rank=-7, facts={"a": "\n"}))
        odd.sendall(framing.frame(wire.Progress(job="x", rank=2**60, epoch=-1, entries=[entry])))
        odd.sendall(framing.frame(wire.Reply(id=12345, ok=True)))
        odd.sendall(framing.frame(wire.Farewell(reason="released")))
        wait_for(
            "its farewell is reported", lambda: [r for r in records(agent, "session") if r.get("reason")]
        )
    assert agent.client().status().ranks == []
    with agent.client().stream(0) as stream:
        progress = next(record for record in stream if record["kind"] == "progress")
    assert progress["v"]["loss"] is None
    assert progress["t_unix_s"] > 1e9
    assert "Traceback" not in agent.log


@pytest.mark.parametrize("name", first_in_ci("../x\x1b[2J", "", "a b", "x" * 10_000))
@pytest.mark.parametrize("at", ["hello", "progress"])
def test_a_session_with_an_invalid_job_name_is_refused(
    world: Fleet, agent: Agent, name: str, at: str
) -> None:
    odd = [hello(role="rank", job=name)]
    if at == "progress":
        odd = [
            hello(role="rank", job="j"),
            framing.frame(wire.Progress(job=name, rank=0, epoch=0, entries=[])),
        ]
    for _ in range(2):
        with socket.socket(socket.AF_UNIX) as bad:
            bad.settimeout(DEADLINE_S)
            bad.connect(str(agent.home / "agent.sock"))
            bad.sendall(b"".join(odd))
            try:
                assert bad.recv(1) == b""
            except ConnectionResetError:
                pass  # closed with our bytes unread
    assert name not in [rank.job for rank in agent.client().status().ranks]
    assert agent.log.count("invalid job name") == 1, "repeated attempts are logged once"
    assert len(agent.log) < 2_000


def test_only_a_root_agent_opens_its_socket_to_others(agent: Agent) -> None:
    assert stat.S_IMODE((agent.home / "agent.sock").stat().st_mode) == (0o600 if os.geteuid() else 0o666)


def test_a_process_that_dies_is_lost_and_one_that_reconnects_is_not(world: Fleet, agent: Agent) -> None:
    peer = world.peer(agent, job="j", rank=0, world_size=2)
    other = world.peer(agent, job="j", rank=1, world_size=2)
    agent.end(signal.SIGKILL)
    agent.start()
    for each in (peer, other):
        wait_for("it is back", lambda each=each: world.known(agent, each.session))
    peer.process.kill()
    wait_for(
        "the zombie is lost", lambda: [r.state for r in agent.client().status().ranks] == ["lost", "training"]
    )
    assert wait_for("it is reported", lambda: [r for r in records(agent, "session") if r["event"] == "lost"])


def test_a_disconnected_session_is_lost_until_it_reconnects(agent: Agent) -> None:
    def states() -> list[str]:
        return [spare.state for spare in agent.client().status().spares]

    for _ in range(2):
        with socket.socket(socket.AF_UNIX) as spare:
            spare.connect(str(agent.home / "agent.sock"))
            spare.sendall(hello())
            wait_for("it is known", lambda: states() == ["parked"])
        wait_for("it is lost, though its process lives", lambda: states() == [])
    assert wait_for(
        "both are reported", lambda: [r["event"] for r in records(agent, "session")] == ["hello", "lost"] * 2
    )


def test_a_farewell_leaves_the_digests_of_the_final_state(world: Fleet, agent: Agent) -> None:
    peer = world.peer(agent, job="j", rank=0, world_size=1)
    peer.send("farewell", reason="finished", step=40, epoch=1, digests={"parameters": "abc"})
    wait_for("it has finished", lambda: agent.client().status().ranks[0].state == "finished")
    peer.end()
    rank = wait_for("it is gone", lambda: [r for r in agent.client().status().ranks if not r.connected])[0]
    assert (rank.state, rank.step, rank.epoch, rank.digests) == ("finished", 40, 1, {"parameters": "abc"})
    event = wait_for(
        "it is reported", lambda: [r for r in records(agent, "session") if r["event"] == "finished"]
    )[0]
    assert event["digests"] == {"parameters": "abc"}


def test_two_sessions_set_up_a_channel_through_their_agents(world: Fleet) -> None:
    _, second, source, coordinator, request = meeting(world)
    source.send("ask", id=1, kind="meet", args={**request, "url": second.url})
    answer = source.event("answer")
    assert answer["ok"], answer
    assert (answer["value"]["host"], answer["value"]["port"]) == ("127.0.0.1", 4711)
    asked = coordinator.event("command", kind="meet")["args"]
    assert (asked["role"], asked["rank"], asked["purpose"]) == ("source", 1, "star")
    second.end(signal.SIGKILL)  # the members are known again after a restart
    second.start()
    wait_for("the coordinator is back", lambda: world.known(second, coordinator.session))
    source.send("ask", id=2, kind="meet", args={**request, "url": second.url})
    assert source.event("answer")["ok"]


def test_a_non_member_cannot_set_up_a_channel(world: Fleet) -> None:
    _, second, source, coordinator, request = meeting(world)
    third = world.agent("n3").start()

    def call(who: str, **changed: Any) -> str:
        with pytest.raises(Refused) as caught:
            second.client(who).post("/v1/meet", {"request": {**request, **changed}})
        return caught.value.code

    assert call("n3") == "forbidden"  # a node of the fleet, but not of this handover
    assert call("operator") == "forbidden"
    assert call("viewer") == "forbidden"
    assert call("n1", role="survivor", rank=0) == "forbidden"
    assert call("n1", handover="h2") == "starting"
    assert call("n1", to_session=source.session) == "forbidden"
    for wrong in ({"url": third.url}, {"to_session": "x"}, {"rank": 0}, {"handover": "h2"}):
        source.send("ask", id=3, kind="meet", args={**request, "url": second.url, **wrong})
        assert not source.event("answer")["ok"]
    source.send("ask", id=4, kind="shell", args={})
    assert not source.event("answer")["ok"]
    met = [event for event in seen_by(coordinator) if event.get("kind") == "meet"]
    assert met == []


def seen_by(peer: SessionPeer) -> Iterator[dict[str, Any]]:
    """Yield the session's events so far, using a request that is always answered as the end marker."""
    peer.send("ask", id=99, kind="nothing", args={})
    while (event := peer.events.get(timeout=DEADLINE_S))["event"] != "answer":
        yield event


def run_exec(
    agent: Agent, environment: dict[str, str], *argv: str, job: str = "j"
) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        "-m",
        "gridagent",
        "exec",
        "--home",
        str(agent.home),
        "--job",
        job,
        "--",
        *argv,
    ]
    return subprocess.run(
        command, env={**os.environ, **environment}, capture_output=True, text=True, timeout=DEADLINE_S
    )


SECRETS = {"HF_TOKEN": "hush-1", "MY_API_KEY": "hush-2", "TORCH_PASSWORD": "hush-3", "NCCL_SECRET": "hush-4"}


def registered(agent: Agent) -> dict[str, Any]:
    """Register rank 1 of job j with `gridagent exec`, and return its launch spec."""
    environment = {
        "RANK": "1",
        "WORLD_SIZE": "3",
        "LOCAL_RANK": "0",
        "OMP_NUM_THREADS": "2",
        "HUSH": "hush-5",
    }
    script = "import json, os; print(json.dumps(dict(os.environ)))"
    done = run_exec(agent, {**environment, **SECRETS}, sys.executable, "-c", script)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert seen["GRIDAGENT_SOCKET"] == str(agent.home / "agent.sock")
    assert (seen["GRIDAGENT_JOB"], seen["GRIDAGENT_ADDR"]) == ("j", "127.0.0.11")
    assert seen["HF_TOKEN"] == "hush-1"  # the process itself keeps all that it had
    spec: dict[str, Any] = agent.client().get("/v1/launch?job=j&rank=1")
    return spec


def test_exec_registers_the_launch_and_becomes_the_process(world: Fleet, agent: Agent) -> None:
    spec = registered(agent)
    assert (spec["job"], spec["rank"], spec["world_size"]) == ("j", 1, 3)
    assert spec["argv"][:2] == [sys.executable, "-c"]
    assert spec["cwd"] == os.getcwd()
    assert spec["env"]["OMP_NUM_THREADS"] == "2"
    assert not SECRETS.keys() & spec["env"].keys()
    assert stat.S_IMODE((agent.home / "launch" / "j-1.json").stat().st_mode) == 0o600
    for query in ("job=j&rank=2", "job=k&rank=1"):
        with pytest.raises(Refused, match="not-found"):
            agent.client().get(f"/v1/launch?{query}")
    with pytest.raises(Refused, match="bad-request"):
        agent.client().get("/v1/launch?job=..%2F..%2Fetc&rank=1")
    for job in ("../j", "x" * 65, "fleet"):
        wrong = run_exec(agent, {"RANK": "1", "WORLD_SIZE": "3"}, "true", job=job)
        assert (wrong.returncode, "invalid job name" in wrong.stderr) == (1, True)
    missing = run_exec(agent, {"RANK": "x"}, "true")
    assert (missing.returncode, "RANK" in missing.stderr) == (1, True)


def specialise(spec: dict[str, Any], spare: SessionPeer) -> dict[str, Any]:
    return {"session": spare.session, "handover": "h1", "launch": spec, "epoch": 0, "step": 5}


def test_the_launch_spec_moves_with_the_rank(world: Fleet) -> None:
    first, second = world.agent("n1").start(), world.agent("n2").start()
    spec = registered(first)
    source = world.peer(first, job="j", rank=1, world_size=3)
    spare = world.peer(second, role="spare")
    client = second.client()
    client.lease()
    spare.order(hold="specialise")
    request = specialise(spec, spare)
    with pytest.raises(Refused, match="API_KEY"):
        client.op("handover.specialise", {**request, "launch": {**spec, "env": {"MY_API_KEY": "hush-2"}}})
    assert world.known(second, spare.session).state == "parked"
    spare.order(let="specialise")
    assert client.op("handover.specialise", request).state == "done"
    assert world.known(second, spare.session).state == "warm"
    with pytest.raises(Refused, match="not a parked spare"):
        client.op("handover.specialise", request)
    with pytest.raises(Refused, match="not-found"):
        client.get("/v1/launch?job=j&rank=1")
    second.end(signal.SIGKILL)
    second.start()
    wait_for("the spare is back", lambda: world.known(second, spare.session))
    spare.send("hello", role="rank", session=spare.session, pid=1, job="j", rank=1, world_size=3, epoch=1)
    wait_for("it holds the rank", lambda: [r.rank for r in second.client().status().ranks] == [1])
    assert second.client().get("/v1/launch?job=j&rank=1")["argv"] == spec["argv"]
    assert second.client().status().spares == []
    source.send("hello", role="rank", session=source.session, pid=1, job="j", rank=1, state="frozen")
    wait_for("the source is frozen", lambda: first.client().status().ranks[0].state == "frozen")
    source.send("farewell", reason="released")
    wait_for("the source is gone", lambda: first.client().status().ranks == [])
    with pytest.raises(Refused, match="not-found"):
        first.client().get("/v1/launch?job=j&rank=1")


def retire(spare: Any, handover: str) -> dict[str, Any]:
    return {"session": spare.session, "handover": handover, "reason": "it ended"}


def test_a_spare_is_retired_only_by_the_handover_that_specialised_it(world: Fleet, agent: Agent) -> None:
    spec = registered(agent)
    spare = world.peer(agent, role="spare")
    client = agent.client()
    client.lease()
    with pytest.raises(Refused, match="bad-request"):
        client.op("handover.retire", {"session": spare.session, "reason": "an older controller"})
    for _ in range(2):
        with pytest.raises(Refused, match="parked: handover h2 cannot retire it"):
            client.op("handover.retire", retire(spare, "h2"))
        agent.end(signal.SIGKILL)
        client = agent.start().client()
        wait_for("the spare is back", lambda: world.known(agent, spare.session))
    assert client.op("handover.specialise", specialise(spec, spare)).state == "done"
    for _ in range(2):
        with pytest.raises(Refused, match="specialised for handover h1") as caught:
            client.op("handover.retire", retire(spare, "h2"))
        assert caught.value.code == "not-taken"
        assert world.known(agent, spare.session).state in ("warm", "specialising")  # to a new agent
        agent.end(signal.SIGKILL)
        client = agent.start().client()
        wait_for("the spare is back", lambda: world.known(agent, spare.session))
    assert client.op("handover.retire", retire(spare, "h1")).state == "done"


def test_a_spare_that_fails_is_spent(world: Fleet, agent: Agent) -> None:
    spec = registered(agent)
    spare = world.peer(agent, role="spare")
    spare.order(fail="specialise", error="ImportError: no module named train")
    agent.client().lease()
    status = agent.client().op("handover.specialise", specialise(spec, spare))
    assert (status.state, status.error) == ("failed", "ImportError: no module named train")
    assert world.known(agent, spare.session).state == "spent"
    assert not list(agent.home.glob("launch/*.promise"))


def test_a_quarantined_node_gives_no_spare(world: Fleet, agent: Agent) -> None:
    spec = registered(agent)
    spare = world.peer(agent, role="spare")
    client = agent.client()
    client.lease()
    assert client.op("node.cordon", {"reason": "flaky memory", "quarantine": True}).state == "done"
    assert client.status().quarantined
    with pytest.raises(Refused, match="flaky memory") as caught:
        client.op("handover.specialise", specialise(spec, spare))
    assert caught.value.code == "quarantined"
    assert client.op("node.uncordon").state == "done"
    assert client.op("handover.specialise", specialise(spec, spare)).state == "done"


def test_no_secret_reaches_the_disk(world: Fleet, agent: Agent) -> None:
    spec = registered(agent)
    spare = world.peer(agent, role="spare")
    client = agent.client()
    client.lease()
    with pytest.raises(Refused, match="secrets must not be sent"):
        client.op("handover.specialise", specialise({**spec, "env": SECRETS}, spare))
    order = specialise({**spec, "argv": [*spec["argv"], "--token=hush-5"]}, spare)
    assert client.op("handover.specialise", order, id="s1").state == "done"
    assert client.op("handover.specialise", order, id="s1").state == "done"
    wait_for("it is reported", lambda: len(records(agent, "op")) == 2)
    agent.end()
    for path in agent.home.rglob("*"):
        if path.is_file() and path.parent.name != "launch":  # a command line is kept where it is needed
            # The script has printed HUSH, whose name does not tell that it is a secret.
            secret = rb"hush-[1-4]" if path.parent.name == "output" else b"hush-"
            assert not re.search(secret, path.read_bytes()), path
    agent.start()
    assert agent.client().op("handover.specialise", order, id="s1").state == "done"
    with pytest.raises(Refused, match="another operation"):
        agent.client().op("handover.specialise", specialise(spec, spare), id="s1")


@pytest.mark.matrix
def test_parked_spares_report_and_outlive_the_agent(world: Fleet, agent: Agent) -> None:
    pytest.importorskip("torch")
    client = agent.client()
    client.lease()
    status = client.op("spare.park", {"count": 1}, deadline_s=DEADLINE_S)
    assert status.state == "done", (status.error, agent.log)
    pid = status.value["pids"][0]
    try:
        assert os.getsid(pid) == pid
        agent.end(signal.SIGKILL)
        agent.start()
        spare = wait_for("it is back", lambda: world.known(agent, status.value["sessions"][0]))
        assert (spare.pid, spare.state) == (pid, "parked")
        with pytest.raises(Refused, match="parked") as caught:
            agent.client().op("handover.retire", retire(spare, "h1"))
        assert caught.value.code == "not-taken"
        os.kill(pid, signal.SIGKILL)
        wait_for("it has ended", lambda: not agent.client().status().spares)
        wait_for("its process has ended", lambda: not Path(f"/proc/{pid}").exists() or zombie(pid))
    finally:
        if Path(f"/proc/{pid}").exists():
            os.kill(pid, signal.SIGKILL)


def zombie(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"


def test_a_spare_that_cannot_start_reports_why(world: Fleet) -> None:
    agent = world.agent()
    broken = agent.home / "broken"
    broken.mkdir()
    (broken / "torch.py").write_text("raise ImportError('no torch on this node')")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(broken), prepend=os.pathsep)
        agent.start()
    agent.client().lease()
    status = agent.client().op("spare.park", {"count": 1}, deadline_s=DEADLINE_S)
    assert (status.state, "no torch on this node" in status.error) == ("failed", True)
