"""Two Unix users at one real agent: each is served, and nothing that one supplies reaches the other."""

import contextlib
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
import uuid
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from gridagent import wire
from gridagent.common.local.framing import Unframer, frame
from gridagent.node.users import allowance, untrusted
from gridagent.node.users.rights import as_owner
from support.fleets.agents import DEADLINE_S, Agent, Fleet, Refused, free_port, wait_for
from support.services.unix_users import ALICE, BOB, ROOT, User, open_fleet

#: A rank without torch, for `gridagent exec`. It ends with its stdin.
RANK = """
import os, socket, sys
from gridagent import wire
from gridagent.common.local import framing
link = socket.socket(socket.AF_UNIX)
link.connect(os.environ["GRIDAGENT_SOCKET"])
session = f"p{os.getpid()}-uid{os.getuid()}"
link.sendall(framing.frame(wire.Hello("rank", session, 1, os.environ["GRIDAGENT_JOB"], 0, 1)))
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with open_fleet(Fleet) as fleet:
        made = fleet.agent(config="sources = []")
        made.home.chmod(0o700)  # as the install script leaves it
        made.within = ROOT.prefix
        yield made.start()


def operate(agent: Agent, kind: str, **args: object) -> wire.OpStatus:
    agent.client().lease()
    return agent.client().op(kind, args, deadline_s=DEADLINE_S)


@contextlib.contextmanager
def rank_of(agent: Agent, user: User, job: str, **variables: str) -> Iterator[wire.RankStatus]:
    command = [sys.executable, "-m", "gridagent", "exec", f"--home={agent.home}", f"--job={job}", "--"]
    environment = {**os.environ, "RANK": "0", "WORLD_SIZE": "1", **variables}
    argv = [*user.prefix, *command, sys.executable, "-c", RANK]
    with subprocess.Popen(argv, env=environment, cwd="/", stdin=subprocess.PIPE) as process:
        yield wait_for("it is known", lambda: agent.fleet.known(agent, f"p{process.pid}-uid{user.uid}"))


def connect(agent: Agent, user: User) -> socket.socket:
    """Return a connection that a process of the user has opened, which has since ended."""
    link = socket.socket(socket.AF_UNIX)
    connect_all(agent, user, [link])
    return link


def connect_all(agent: Agent, user: User, links: list[socket.socket]) -> None:
    code = "import socket, sys\nfor fd in sys.argv[2:]: socket.socket(fileno=int(fd)).connect(sys.argv[1])"
    fds = [link.fileno() for link in links]
    user.run(sys.executable, "-S", "-c", code, agent.home / "agent.sock", *fds, pass_fds=fds, check=True)
    for link in links:
        link.settimeout(DEADLINE_S)


def answer_to(link: socket.socket, message: wire.Message) -> wire.Answer:
    with contextlib.suppress(BrokenPipeError):
        link.sendall(frame(message))
    unframer = Unframer(at_agent=False)
    while data := link.recv(1 << 16):
        for answer in unframer.feed(data):
            return answer
    raise AssertionError("closed without an answer")


def status_of(agent: Agent, user: User) -> wire.Answer:
    with connect(agent, user) as link:
        return answer_to(link, wire.Ask(0, "status"))


def hello(user: User, **fields: object) -> wire.Hello:
    own = {"role": "rank", "session": f"{uuid.uuid4().hex}-uid{user.uid}", "job": f"j.uid{user.uid}"}
    return wire.Hello(**{**own, "pid": 1, "rank": 0, "world_size": 1, **fields})


def acting_as(user: User) -> contextlib.AbstractContextManager[None]:
    return as_owner(wire.Owner(user.uid, user.gid))


def test_two_users_run_jobs_of_one_name_and_each_sees_only_their_own(agent: Agent) -> None:
    with rank_of(agent, ALICE, "lm") as hers, rank_of(agent, BOB, "lm") as his:
        assert (hers.job, his.job) == ("lm.uid60701", "lm.uid60702")
        assert hers.owner == wire.Owner(ALICE.uid, ALICE.gid, ALICE.groups, "alice", guest=True)
        shown = BOB.run(sys.executable, "-m", "gridagent", "status", "--home", agent.home, cwd="/").stdout
        assert his.session in shown
        assert str(ALICE.uid) not in [rank["job"][-5:] for rank in json.loads(shown)["ranks"]]

        usable = "import os, sys\nprint(*(p for p in sys.argv[1:] if os.access(p, 4) or os.access(p, 2)))"
        paths = [p for p in (agent.home, *agent.home.rglob("*")) if str(BOB.uid) not in p.parts]
        found = BOB.run(sys.executable, "-c", usable, *paths).stdout.split()
        assert {Path(path).name for path in found} == {"agent.sock", "settings.json"}

        launch = agent.client().get(f"/v1/launch?job={hers.job}&rank=0")
        assert launch["owner"]["uid"] == ALICE.uid
        without_owner = {**launch, "owner": None}  # as an older controller sends it
        for user, spec in (
            (BOB, launch),
            (BOB, {**without_owner, "job": "of-root"}),
            (ROOT, without_owner),
            (ALICE._replace(groups=()), launch),
        ):
            with connect(agent, user) as link:
                link.sendall(frame(spare := hello(user, role="spare", job="")))
                wait_for("it is parked", lambda spare=spare: agent.fleet.known(agent, spare.session))
                order = {"session": spare.session, "handover": "h", "launch": spec, "epoch": 0, "step": 0}
                with pytest.raises(Refused, match="park a spare as the job's user"):
                    operate(agent, "handover.specialise", **order)

        assert operate(agent, "rank.kill", session=his.session, step=0).state == "done"
        (ended,) = wait_for(
            "its exit", lambda: [e for e in agent.client().status().exits if e.job == his.job]
        )
        assert (ended.uid, ended.how) == (BOB.uid, "stopped")
        assert agent.fleet.known(agent, hers.session)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"job": "lm.uid60701"}, "end in .uid60702"),
        ({"session": "s-uid60701"}, "end in -uid60702"),
        ({"world_size": 1 << 40}, "out of range"),
    ],
)
def test_a_refused_process_is_told_why(agent: Agent, fields: dict, why: str) -> None:
    with connect(agent, BOB) as link:
        assert why in answer_to(link, hello(BOB, **fields)).error


def test_pipes_and_foreign_names_in_a_users_folder_are_ignored(agent: Agent) -> None:
    assert status_of(agent, BOB).ok
    folder = agent.home / "users" / str(BOB.uid)
    spec = wire.LaunchSpec("x.uid60702", 0, 1, ["python", "x.py"], "/", owner=wire.Owner(0, 0))
    with contextlib.ExitStack() as stack:
        with acting_as(BOB):
            with pytest.raises(PermissionError):
                (folder / "exits").rename(folder / "other")
            for name in ("launch/pipe.supervisor", "exits/1.start"):
                os.mkfifo(folder / name)
            (folder / "launch" / "j.uid60702-0.json").write_bytes(msgspec.json.encode(spec))
            for job, pid in (("a.uid60702", 0), ("b.uid60701", 0), ("c.uid60702", agent.process.pid)):
                file = stack.enter_context((folder / "launch" / f"{job}.supervisor").open("wb", buffering=0))
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(msgspec.json.encode(wire.SupervisorStatus(job, pid, wire.Seat())))
            for pid, job in enumerate(("early.uid60701", "early.uid60702"), 1 << 23):
                seen = wire.RankExit(job, 0, 1, "../../../escaped", 0.0, 0.0)
                note = {"what": "status", "t_unix_s": folder.stat().st_mtime, "status": 3}
                (folder / "exits" / f"{pid}.notes").write_text(json.dumps(note))
                start = msgspec.json.encode({"exit": seen, "pid": pid, "identity": ""})
                (folder / "exits" / f"{pid}.start").write_bytes(start)
        stack.enter_context(connect(agent, BOB)).sendall(frame(rank := hello(BOB)))
        wait_for("it is known", lambda: agent.fleet.known(agent, rank.session))
        status = agent.client().status()
    assert [(task.job, task.uid) for task in status.supervisors] == [("a.uid60702", BOB.uid)]
    assert agent.client().get("/v1/launch?job=j.uid60702&rank=0")["owner"]["uid"] == BOB.uid
    early = wait_for("an exit", lambda: [e for e in agent.client().status().exits if "early" in e.job])
    assert [(ended.job, ended.code) for ended in early] == [("early.uid60702", 3)]
    assert not list(agent.home.rglob("escaped*"))


def test_a_pid_that_is_not_the_users_gets_no_signal() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other, pytest.raises(ProcessLookupError):
        untrusted.send_signal(other.pid, BOB.uid, signal.SIGKILL)
    assert other.returncode == 0


def test_a_user_with_too_many_connections_keeps_nobody_else_out(agent: Agent) -> None:
    carol = User("carol", 60703, 60703, tuple(range(61000, 61300)))  # without an account, in many groups
    with contextlib.ExitStack() as stack:
        links = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(allowance.CONNECTIONS_MAX)]
        connect_all(agent, carol, links)
        for link in links:
            link.sendall(frame(spare := hello(carol, role="spare", job="")))
        assert (
            wait_for("the last", lambda: agent.fleet.known(agent, spare.session)).owner.groups == carol.groups
        )
        assert "128 connections" in status_of(agent, carol).error
        assert status_of(agent, ALICE).ok
    wait_for("she is served again", lambda: status_of(agent, carol).ok)


def test_evidence_has_only_the_dumps_that_are_the_users_own(agent: Agent) -> None:
    for user in (ALICE, BOB):
        folder = user.folder(agent.fleet.root / user.name)
        with acting_as(user):
            (folder / "dump0").write_text(user.name)
    prefixes = {
        "TORCH_FR_DUMP_TEMP_FILE": f"{agent.fleet.root}/alice/dump",
        "TORCH_NCCL_DEBUG_INFO_TEMP_FILE": f"{agent.fleet.root}/bob/dump",
    }
    with rank_of(agent, BOB, "dumps", **prefixes):
        done = operate(agent, "evidence.collect")
    with tarfile.open(agent.home / "evidence" / f"{done.id}.tar.gz") as archive:
        assert [archive.extractfile(n).read() for n in archive.getnames() if "flight" in n] == [b"bob"]
    assert any("alice/dump0: Permission denied" in item.get("note", "") for item in done.value["items"])


@pytest.mark.rotating
def test_a_pod_runs_under_its_own_user(agent: Agent) -> None:
    node = agent.fleet.agent("of-pods", "sources = []")
    (node.home / "pods").mkdir(mode=0o755)
    node.start()
    pod = {
        "POD_NAME": "lm-0",
        "POD_NAMESPACE": "team",
        "POD_UID": "p",
        "POD_JOB_UID": "j",
        "POD_IP": node.address,
    }
    pod |= {"JOB_COMPLETION_INDEX": "0", "MASTER_ADDR": "lm-0.localhost", "MASTER_PORT": str(free_port() + 1)}
    words = ["pod", f"--home={node.home}", "--pods=1", "--ranks-per-pod=1", "--", sys.executable, "-c", RANK]
    argv = [*ALICE.prefix, sys.executable, "-m", "gridagent", *words]
    with subprocess.Popen(argv, env=os.environ | pod, cwd="/", stdin=subprocess.PIPE) as launcher:
        (rank,) = wait_for("its rank", lambda: node.client().status().ranks)
        (task,) = node.client().status().supervisors
        assert (rank.job, rank.owner.uid) == (task.job, task.uid) == ("team.lm.uid60701", ALICE.uid)
    assert launcher.returncode == 0


@pytest.mark.parametrize("user", [pytest.param(ROOT, marks=pytest.mark.matrix), ALICE], ids=["root", "guest"])
def test_a_pod_that_mounts_its_jobs_folder_is_served_and_sees_no_other_job(agent: Agent, user: User) -> None:
    node = agent.fleet.agent(f"of-jobs-{user.uid}", "sources = []")
    (pods := node.home / "pods").mkdir(mode=0o755)
    node.start()
    script = RANK.replace("sys.stdin", "print(os.environ['GRIDAGENT_JOB'], 'speaks', flush=True)\nsys.stdin")

    def start_pod(name: str) -> subprocess.Popen[bytes]:
        (folder := pods / "jobs" / name).mkdir(parents=True)  # as the kubelet does for a subPath
        pod = {"POD_NAME": f"{name}-0", "POD_NAMESPACE": "team", "POD_UID": name, "POD_JOB_UID": name}
        pod |= {"POD_IP": node.address, "JOB_COMPLETION_INDEX": "0", "MASTER_ADDR": f"{name}-0.localhost"}
        pod |= {"MASTER_PORT": str(free_port() + 1)}
        mount = ["unshare", "--mount", "sh", "-c", f'mount --bind {folder} {pods} && exec "$@"', "sh"]
        words = ["pod", f"--home={node.home}", "--pods=1", "--ranks-per-pod=1"]
        argv = [*mount, *user.prefix, sys.executable, "-m", "gridagent", *words, "--", sys.executable]
        wait_for("the agent listens there", (folder / "agent.sock").exists)
        return subprocess.Popen([*argv, "-c", script], env=os.environ | pod, cwd="/", stdin=subprocess.PIPE)

    def seen_by(pod: subprocess.Popen[bytes]) -> bytes:
        files = [path for path in Path(f"/proc/{pod.pid}/root{pods}").rglob("*") if path.is_file()]
        return b"".join(os.fsencode(path) + path.read_bytes() for path in files)

    with start_pod("first") as first, start_pod("second") as second:
        wait_for("both ranks", lambda: len(node.client().status().ranks) == 2)
        job = min(rank.job for rank in node.client().status().ranks)
        assert len(node.client().status().supervisors) == 2
        assert node.client().get(f"/v1/launch?job={job}&rank=0")["job"] == job
        query = {"job": job, "rank": 0}
        wait_for("its output", lambda: f"{job} speaks" in str(node.client().post("/v1/output", query)))
        assert b"team.first" in seen_by(first)
        assert b"team.first" not in seen_by(second)
        operate(node, "node.cordon", reason="a test")
        assert (pods / "jobs/second/cordoned").exists()
    assert (first.returncode, second.returncode) == (0, 0)
    wait_for("both exits", lambda: len(node.client().status().exits) == 2)


def test_an_agent_that_is_not_root_serves_nobody_else(agent: Agent) -> None:
    hers = agent.fleet.agent("hers", "sources = []")
    for path in (hers.home, *hers.home.rglob("*")):
        os.chown(path, ALICE.uid, ALICE.gid)
    hers.home.chmod(0o755)
    hers.within = ALICE.prefix
    path = hers.start().home / "agent.sock"
    assert wait_for("it listens", path.stat).st_mode & 0o777 == 0o600
    path.chmod(0o666)
    assert "only an agent that runs as root" in status_of(hers, BOB).error
    assert status_of(hers, ALICE).ok


def test_a_home_that_a_user_cannot_enter_says_what_to_do(agent: Agent) -> None:
    home = ALICE.folder(agent.fleet.root / "of-alice")
    refused = BOB.run(sys.executable, "-m", "gridagent", "exec", "--home", home, "--", "true", cwd="/")
    assert (refused.returncode, "run this as the agent's user" in refused.stderr) == (1, True)
