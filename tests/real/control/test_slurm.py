"""Against a real Slurm: commands and REST, ownership of drains, the hooks, and a swap under srun."""

import asyncio
import re
import shlex
import signal
import time
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from gridctl.cli.exits import Exit
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.model.cluster.slurm import Reservation, SlurmAccess
from gridctl.ports.slurm import Slurm
from support.fleets.agents import free_port, wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import JOBS, Job, Run
from support.fleets.standbys import YES
from support.fleets.swap_fleet import controller_of
from support.services.slurm import Cluster, release, state
from support.shell import PYTHON


@pytest.fixture(scope="module")
def started() -> Iterator[Cluster]:
    with closing(Cluster()) as made:
        made.up()
        yield made


@pytest.fixture
def cluster(started: Cluster) -> Iterator[Cluster]:
    yield started
    started("scancel", "--user=root")
    for name in re.findall(r"ReservationName=(\S+)", started("scontrol", "show", "reservation")):
        started("scontrol", "delete", f"ReservationName={name}")
    for name in started.names:
        started("scontrol", "update", f"NodeName={name}", "Comment=")
        with suppress(OSError):  # it is not drained
            started("scontrol", "update", f"NodeName={name}", "State=RESUME")
    started.idle()


@pytest.fixture
def home(cluster: Cluster, crashing: CrashFleet) -> Iterator[Home]:
    made = crashing.home()
    with made.fleet_file.open("a") as file:
        file.write(
            f'[slurm]\nconf = "{cluster.root}/slurm.conf"\nrest = "http://127.0.0.1:{cluster.rest_port}"\n'
        )
    with controller_of(made) as client:
        yield made
        client.stop()
    crashing.let_go("")


def do(home: Home, *words: str, expect: Exit = Exit.OK) -> str:
    done = gridctl(home.state, "slurm", *words, *(YES if words[1:] else ()), expect=expect)
    return done.stdout + done.stderr


def cordon(fleet: CrashFleet, node: int) -> None:
    client = fleet.node(node).client()
    client.lease(fence=(fence := client.status().fence + 1))
    client.op("node.cordon", {"reason": "Xid 79"}, fence=fence)
    client.lease(fence=fence, ttl_s=0.0)


@pytest.mark.quick
@pytest.mark.parametrize("way", ["commands", "rest"])
def test_the_slurm_port_works_through_commands_and_rest(cluster: Cluster, way: str) -> None:
    url = f"http://127.0.0.1:{cluster.rest_port}" * (way == "rest")
    slurm, run = Slurm(SlurmAccess(conf=f"{cluster.root}/slurm.conf", rest=url, timeout_s=30)), asyncio.run
    task = f"trap 'touch {way}.heard' USR1; touch {way}.$SLURM_PROCID; while :; do sleep 1; done"
    cluster.hook("task", task)
    name = "[b]\x1b[2J a|b ü"
    number = int(
        cluster("sbatch", "--parsable", "-wn[1-2]", "--gres=gpu:1", "-J", name, "--wrap", "srun task")
    )
    wait_for("its tasks run", lambda: all((cluster.root / f"{way}.{rank}").exists() for rank in (0, 1)))
    (job,) = [item for item in run(slurm.jobs()) if item.id == number]
    assert (job.name, job.user, job.state, job.nodes) == (name, "root", "RUNNING", ["n1", "n2"])
    assert job.steps == {"batch": ["n1"], "0": ["n1", "n2"]}
    run(slurm.signal(number, "USR1"))
    wait_for("the tasks receive the signal", (cluster.root / f"{way}.heard").exists)
    with pytest.raises(Refused, match="Invalid job id"):
        run(slurm.signal(999_999, "USR1"))
    run(slurm.drain(["n2", "n3"], "why State=DOWN"))
    _, busy, idle, free = run(slurm.nodes())
    assert (busy.state.draining, idle.state.drained, free.state.available) == (True, True, True)
    assert (idle.reason, idle.reason_by, idle.switches) == ("why State=DOWN", "root", ["r1", "spine"])
    assert (idle.features, idle.gres, idle.partitions) == (["h200", "ib"], "gpu:h200:2", ["train"])
    run(slurm.resume(["n2", "n3"]))
    assert not any(node.reason for node in run(slurm.nodes()))
    soon = int(time.time()) + 600
    run(
        slurm.reserve(
            Reservation(
                name="m", nodes=["n4", "n3"], start_unix_s=soon, end_unix_s=soon + 60, flags=["MAINT"]
            )
        )
    )
    (item,) = run(slurm.reservations())
    assert (item.nodes, item.start_unix_s, item.end_unix_s, item.flags[0]) == (
        ["n3", "n4"],
        soon,
        soon + 60,
        "MAINT",
    )
    run(slurm.unreserve("m"))
    assert (run(slurm.reservations()), slurm.fallback_reason) == ([], "")


@pytest.mark.matrix
def test_manual_changes_in_slurm_are_not_overridden(cluster: Cluster, home: Home) -> None:
    cluster("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=bad cable")
    for verb in ("drain", "resume", "reboot"):
        assert "bad cable" in do(home, verb, "n[1-2]", expect=Exit.REFUSED)
    assert state(cluster, "n2") == "idle none"
    do(home, "drain", "ALL", expect=Exit.NOT_FOUND)
    do(home, "drain", "n[2-4]")
    cluster("scontrol", "update", "NodeName=n2", "Comment=ask Bo")
    edited = state(cluster, "n3").partition(" ")[2].replace(": ", ": KEEP ")
    cluster("scontrol", "update", "NodeName=n3", "State=DRAIN", f"Reason={edited}")
    assert "ask Bo" in do(home, "resume", "n2", expect=Exit.REFUSED)
    assert "KEEP" in do(home, "resume", "n3", expect=Exit.REFUSED)
    do(home, "resume", "n4")
    assert [item["name"] for item in data(home.state, "slurm", "nodes", "--where", "owner=gridctl")] == ["n2"]
    cluster(
        "scontrol", "create", "ReservationName=bo", "Nodes=n4", "Users=root", "Start=now+900", "Duration=1"
    )
    do(home, "reserve", "n[3-4]", "--minutes", "5", "--start", "2037-01-01T02:00+01:00")
    _, ours = data(home.state, "slurm", "reservations")
    assert (ours["start_unix_s"], ours["end_unix_s"]) == (2114384400, 2114384700)
    assert all(do(home, what) for what in ("nodes", "jobs", "reservations"))
    do(home, "unreserve", "bo", expect=Exit.REFUSED)
    do(home, "unreserve", ours["name"])
    cluster("scontrol", "delete", "ReservationName=bo")
    assert [act["state"] for act in data(home.state, "audit", "show", "--what", "slurm-resume")] == [
        "begun",
        "done",
    ]


@pytest.mark.rotating
def test_the_reason_of_a_drain_that_is_over_counts_for_nothing(cluster: Cluster, home: Home) -> None:
    cluster("scontrol", "update", "NodeName=n4", "State=DRAIN", "Reason=bad cable")
    cluster("scontrol", "update", "NodeName=n4", "State=RESUME")
    assert "cable" not in do(home, "nodes")
    do(home, "drain", "n4")
    do(home, "resume", "n4")
    cluster("sbatch", "-wn4", "--wrap", "sleep 3600")
    wait_for("a job keeps it from rebooting", lambda: cluster("squeue", "-htR", "-wn4"))
    cluster("scontrol", "reboot", "ASAP", "n4")  # drains it, under the last reason if there is one
    try:
        assert "DRAIN" in data(home.state, "slurm", "nodes")[3]["state"]["flags"]
        assert data(home.state, "slurm", "nodes", "--where", "owner=gridctl") == []
    finally:
        cluster("scontrol", "cancel_reboot", "n4")


@pytest.mark.rotating
def test_a_block_is_a_rack_and_no_switch() -> None:
    if release() < (23, 11):
        pytest.skip("topology/block needs Slurm 23.11: run .ci/newer-slurm")
    with closing(Cluster(topology="block")) as cluster:
        cluster.up()
        nodes = asyncio.run(Slurm(SlurmAccess(conf=f"{cluster.root}/slurm.conf", timeout_s=30)).nodes())
    assert [(node.block, node.rack, node.switches) for node in nodes] == [
        (name, name, []) for name in ("r0", "r0", "r1", "r1")
    ]


@pytest.mark.matrix
def test_a_rebooted_node_stays_out_until_it_is_resumed(cluster: Cluster, home: Home) -> None:
    do(home, "reboot", "n4")
    wait_for("Slurm reboots it", (cluster.root / "reboot.ran").exists)
    assert "being rebooted" in do(home, "resume", "n4", expect=Exit.REFUSED)
    second = int(time.time())
    wait_for("the boot time will be after the reboot request", lambda: time.time() > second + 2)
    cluster.kill("n4")
    cluster.start("n4", "-b")
    wait_for("it is back", lambda: state(cluster, "n4").endswith("reboot complete"))
    assert state(cluster, "n4").startswith("down")
    do(home, "resume", "n4")
    cluster.idle()


@pytest.mark.matrix
def test_slurmrestd_down_a_token_expired_and_slurmctld_killed(
    cluster: Cluster, home: Home, crashing: CrashFleet
) -> None:
    cluster.kill("slurmrestd")
    assert "fell back to Slurm's commands" in do(home, "drain", "n1")
    cluster.start("slurmrestd")
    token = home.state / "token"
    token.write_text(cluster.token(1))
    home.fleet_file.write_text(f'{home.fleet_file.read_text()}token_file = "{token}"\n')
    wait_for("it expires", lambda: "has the token expired" in do(home, "nodes"))
    token.write_text(f"SLURM_JWT={cluster.token()}\n")
    assert "slurmrestd" not in do(home, "nodes")
    cluster.kill("slurmctld")
    try:
        cordon(crashing, 2)
        do(home, "nodes", expect=Exit.UNKNOWN)
    finally:
        cluster.start("slurmctld")
    wait_for("the cordon is a drain", lambda: "cordoned: Xid 79" in state(cluster, "n2"))
    assert "uncordon" in do(home, "resume", "n2", expect=Exit.REFUSED)
    cluster("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=mine now")
    gridctl(home.state, "uncordon", "n2", *YES)
    (act,) = wait_for(
        "the resume is journaled", lambda: data(home.state, "audit", "show", "--what", "slurm-resume")
    )
    assert (act["state"], state(cluster, "n2")[-8:]) == ("left", "mine now")


def test_the_prolog_keeps_jobs_off_a_cordoned_node_and_not_off_a_silent_agent(
    cluster: Cluster, crashing: CrashFleet
) -> None:
    for name in ("prolog", "epilog"):
        cluster.hook(name, f"{PYTHON} -m gridagent hook {name} --home {crashing.root}/$SLURMD_NODENAME")
    crashing.node(2).end(signal.SIGKILL)
    cordon(crashing, 3)
    try:
        (number,) = set(cluster("srun", "-wn[1-2]", "printenv", "SLURM_JOB_ID").split())
        with crashing.node(1).client().stream(0) as records:
            assert any(r.get("v", {}).get("text") == f"epilog of Slurm job {number}" for r in records)
        cluster("sbatch", "-wn3", "--wrap", "touch began")
        wait_for("Slurm takes it out", lambda: state(cluster, "n3").startswith("drained"))
        assert not (cluster.root / "began").exists()
    finally:
        crashing.node(2).start()
        crashing.let_go("")
        for name in ("prolog", "epilog"):
            cluster.hook(name, "true")


@pytest.mark.matrix
def test_a_job_under_srun_is_bit_identical_after_a_swap(
    cluster: Cluster, home: Home, crashing: CrashFleet
) -> None:
    run = Run(crashing, Job(steps=100_000), "llm")
    run.pace(0.05)
    agent, there = f"exec {PYTHON} -m gridagent", f"--home {crashing.root}/$SLURMD_NODENAME"
    script = f"{PYTHON} {shlex.quote(str(JOBS / 'zoo.py'))} {run.folder} {run.job.steps} ddp"
    cluster.hook("rank", f"{agent} exec {there} --job llm -- {script}")
    cluster.hook("spare", f"{agent} park {there}")
    meet = f"export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_port()}"
    cluster.hook("job", f"{meet}\nsrun -N1 -r3 spare &\nsrun -N3 -r0 --wait=0 rank\nwait")
    number = cluster("sbatch", "--parsable", "-N4", "--gres=gpu:1", "job")
    run.wait_step(5)
    wait_for("the spare is parked", lambda: data(home.state, "spares"))
    plan = data(home.state, "swap", "plan", "n2")
    assert plan["bit_identical"], plan["blockers"]
    gridctl(home.state, "swap", "apply", plan["id"], *YES)
    wait_for("it drains at job end", lambda: state(cluster, "n2").startswith("draining gridctl: cordoned"))
    assert plan["incident"] in state(cluster, "n2")
    assert cluster("squeue", "-hj", number, "-o", "%T") == "RUNNING"
    gridctl(home.state, "uncordon", "n2", *YES)
    wait_for("it is open again", lambda: state(cluster, "n2").endswith(" none"))
    run.limit(0)
    run.write("stop", str(last := run.steps(0) + 5))
    run.let_run()
    wait_for("it ends", lambda: "JobState=COMPLETED" in cluster("scontrol", "show", "job", number))
    assert run.trace() == crashing.start_alone(run.job, stop=last).finish()
