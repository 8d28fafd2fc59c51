"""`gridctl rehearse` with real agents and a real controller. Only the `matrix` tests train."""

import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gridagent.common.journal import Tail, read
from gridagent.wire import plain
from gridagent.wire.rehearsal import Begin, Pace, Program, Start
from gridctl.client import routes
from gridctl.model.plans import Gate, Request
from gridctl.model.recovery.rehearsals import Rehearsal, RehearsalRequest
from support.fleets.command_line import COMMAND, OnTerminal, data, environment, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.journal_records import records, until
from support.fleets.swap_fleet import SwapFleet, parked, swap_fleet, training, wait_for
from support.manual import page_shows
from support.marks import first_in_ci

NODES, YES = ("--nodes", "n[1-3]"), ("--yes", "--reason", "a test")
SCRIPT = Path(__file__).parents[2] / "support/jobs/rehearsed.py"
#: Never creates a session, and has a child that has left its process group.
HANGS = "import os, signal\nos.fork() or os.setsid()\nsignal.pause()\n"
ID = "rehearsal-0123abcd"


@contextlib.contextmanager
def idle_fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2", "n3", config=f'rehearsal_folders = ["{made.out}"]\n')
        made.home.policy_file.write_text("auto = true\n")
        (made.out / "hangs.py").write_text(HANGS)
        shutil.copy(SCRIPT, made.out)
        made.controller()
        yield made


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with idle_fleet() as made:
        yield made


def processes(root: Path, variable: str = "GRIDAGENT_REHEARSAL") -> list[Path]:
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            found += [path] * (f"{variable}={root}/".encode() in (path / "environ").read_bytes())
    return found


def assert_clean(fleet: SwapFleet) -> None:
    assert processes(fleet.root) == []
    for agent in fleet.agents.values():
        status = agent.client().status()
        assert (status.rehearsal, status.cordoned, status.spares) == (None, False, [])
        assert not [rank for rank in (*status.ranks, *status.exits) if "rehearsal" in rank.job]
        assert list(agent.home.rglob("rehearsal*")) == []


def start(fleet: SwapFleet, *argv: str) -> str:
    program, gate = Program(list(argv), str(fleet.out)), Gate(who="ann", reason="a test", yes=True)
    request = RehearsalRequest(nodes=list(fleet.agents), program=program, gate=gate)
    return fleet.controller().request(routes.REHEARSAL_START, request).id


def hanging(fleet: SwapFleet) -> str:
    name = start(fleet, "python", "hangs.py")
    wait_for("two ranks and their children run", lambda: len(processes(fleet.root)) == 4)
    return name


def ended(fleet: SwapFleet, name: str) -> Rehearsal:
    client = fleet.controller()
    wait_for("it has ended", lambda: client.get("rehearsal", name, Rehearsal).state != "running")
    return client.get("rehearsal", name, Rehearsal)


def report(home: Path, *arguments: str, expect: int = 0, **variables: str) -> dict[str, Any]:
    argv = [*COMMAND, "rehearse", *YES, "-o", "json", *arguments]
    done = subprocess.run(
        argv, env=environment(home, **variables), cwd=home, capture_output=True, text=True, check=False
    )
    assert done.returncode == expect, done.stdout + done.stderr
    return json.loads(done.stdout)


def test_refusals_and_a_dry_run_start_nothing(fleet: SwapFleet) -> None:
    (fleet.out / "link.py").symlink_to(SCRIPT)
    before = data(fleet.root, "rehearsals")
    for arguments, code, text in [
        (YES, 2, "one of --nodes"),
        (NODES, 3, "--yes --reason"),
        (("--nodes", "n[1-2]", *YES), 3, "at least 3 nodes"),
        (("--nodes", "n[1-4]", *YES), 4, "no node n4"),
        ((*NODES, *YES, "--env", "NCCL_ALGO"), 2, "NAME=VALUE"),
        ((*NODES, *YES, "--env", "PYTHONPATH=/srv"), 3, "env_allow"),
        ((*NODES, *YES, "--", "torchrun", "train.py"), 2, "leave out the launcher"),
        ((*NODES, *YES, "--", "python", f"{fleet.out}/link.py"), 3, "rehearsal_folders"),
        ((*NODES, *YES, "--", "python", "-m", "timeit"), 3, "rehearsal_folders"),
        ((*NODES, *YES, "--", "python", f"{fleet.out}/none.py"), 3, "does not exist"),
        ((*NODES, *YES, "--", "/other/python", f"{fleet.out}/hangs.py"), 3, "the agent's Python"),
        (("--stop", ID, *YES), 4, "unknown rehearsal"),
    ]:
        assert text in gridctl(fleet.root, "rehearse", *arguments, expect=code).stderr
    assert "read-only" in gridctl(fleet.root, "--read-only", "rehearse", *NODES, *YES, expect=3).stderr
    shown = gridctl(fleet.root, "--read-only", "rehearse", *NODES, "--dry-run").stdout
    assert all(text in shown for text in ("spare: n3", "CPU with gloo", "rehearsal.start"))
    assert data(fleet.root, "rehearsals") == before
    assert_clean(fleet)


async def confirms(person: Person, word: str) -> None:
    asked = await person.question()
    await person.types(word)
    assert asked.query_one("#do").disabled, "a reason is required"
    await person.presses("enter", "x", "tab", "enter")


@pytest.mark.matrix
def test_the_console_checks_the_nodes_then_starts_on_the_marked_ones(fleet: SwapFleet) -> None:
    client, busy = fleet.controller(), hanging(fleet)

    async def play(person: Person) -> None:
        await person.presses("A")
        for nodes, text in [
            ("", "mark 3 to 50 nodes"),
            ("n[1-4]", "no node n4"),
            ("n[1-", "n[1-"),
            ("--local", "for options"),
            ("n[1-3]", "is not idle"),
        ]:
            person.app.command(f"rehearse {nodes}")
            await person.sees(text, lambda text=text: text in person.foot())
            assert len(person.app.screen_stack) == 1
        person.app.command("rehearsals")
        await person.sees("progress", lambda: "baseline     running" in person.page("rehearsals"))
        await person.presses("a", "s")
        await confirms(person, busy)
        await person.sees("the result", lambda: f"{busy}  stopped" in person.page("rehearsals"))

        person.app.command("rehearse n[2-3] n1")
        asked = await person.question()
        assert "nodes: n[2-3]; spare: n1" in asked.question.lines()
        assert "gridctl rehearse --nodes n2,n3,n1 --yes" in asked.question.cli_command({})
        await person.presses("enter")
        await person.sees("a cancellation", lambda: "nothing was done" in person.foot())
        assert client.view("rehearsals", Rehearsal)[-1].id == busy

        await person.presses("A", "2", "space", "j", "space", "j", "space", "a", "e")
        assert "read-only" in (await person.question()).question.title
        await person.presses("tab", "enter")
        await person.sees("the preview", lambda: bool(person.app.screen.query("#field-typed")))
        await confirms(person, "rehearse")
        await person.sees("its report", lambda: "who: ann@here: x" in person.page("rehearsals"))

    try:
        sit(fleet, play)
    finally:
        started = client.view("rehearsals", Rehearsal)[-1]
        client.request(routes.REHEARSAL_STOP, Gate(who="ann", reason="a test", yes=True), started.id)
    assert (sorted(started.nodes), started.script, started.who) == (["n1", "n2", "n3"], "", "ann@here")
    assert_clean(fleet)


@pytest.mark.parametrize("valid", ["", 'auto = true\n[rollout]\nstage = "all"\n'])
def test_policy_status_quotes_a_mistyped_stage(fleet: SwapFleet, valid: str) -> None:
    file = fleet.home.policy_file
    try:
        file.write_text(valid)
        assert fleet.controller().request(routes.ROLLOUT).state == ("armed" if valid else "off")
        file.write_text('auto = true\n[rollout]\nstage = "canery"\n')
        shown = " ".join(gridctl(fleet.root, "policy", "status").stdout.split())
        assert "canery" in shown
        assert f"{'all' if valid else 'none'} in the last valid configuration" in shown
        assert fleet.controller().request(routes.ROLLOUT).state == "off"
    finally:
        file.write_text("auto = true\n")
    assert fleet.controller().request(routes.ROLLOUT).state == "armed"


def test_notes_come_before_the_start_even_with_yes(fleet: SwapFleet) -> None:
    job = ("--deadline", "1s", "--", "python", f"{fleet.out}/hangs.py")
    assert "note: no GPU" in gridctl(fleet.root, "rehearse", *NODES, *YES, *job, expect=6).stderr


@pytest.mark.quick
def test_ctrl_c_cleans_up(fleet: SwapFleet) -> None:
    person = OnTerminal(fleet.root, "rehearse", *NODES, "-r", "x", "--", "python", f"{fleet.out}/hangs.py")
    person.sees("type rehearse")
    person.types("rehearse")
    wait_for("the ranks run", lambda: len(processes(fleet.root)) == 4)
    assert "is not idle" in gridctl(fleet.root, "rehearse", *NODES, *YES, expect=3).stderr
    person.interrupts()
    assert person.ends() == 130
    assert_clean(fleet)
    assert data(fleet.root, "rehearsals")[-1]["state"] == "stopped"


def test_a_failing_script_is_quoted_and_its_arguments_are_not_journaled(fleet: SwapFleet) -> None:
    (fleet.out / "fails.py").write_text("import os\nraise SystemExit('no ' + os.environ['NCCL_ALGO'])\n")
    command = ("--env", "NCCL_ALGO=Ring", "--", "python", f"{fleet.out}/fails.py", "hunter2")
    shown = gridctl(fleet.root, "rehearse", *NODES, *YES, *command, expect=7).stdout
    assert all(text in shown for text in ("ended with status 1", "no Ring", "skipped"))
    assert not [path for path in fleet.root.rglob("*.jsonl") if b"hunter2" in path.read_bytes()]
    for form in ("table", "yaml", "csv"):
        assert "failed" in gridctl(fleet.root, "rehearsals", "-o", form).stdout
    assert_clean(fleet)


@pytest.mark.matrix
def test_the_deadline_stops_it(fleet: SwapFleet) -> None:
    command = ("--deadline", "1s", "--", "python", f"{fleet.out}/hangs.py")
    assert "deadline of 1 s" in gridctl(fleet.root, "rehearse", *NODES, *YES, *command, expect=6).stdout
    assert_clean(fleet)


def test_a_freeze_stops_it(fleet: SwapFleet) -> None:
    name = hanging(fleet)
    gridctl(fleet.root, "freeze", *YES)
    assert "frozen" in ended(fleet, name).text
    assert_clean(fleet)
    gridctl(fleet.root, "thaw", *YES)


@pytest.mark.matrix
def test_the_next_controller_cleans_up(fleet: SwapFleet) -> None:
    name = hanging(fleet)
    fleet.kill_controller()
    assert ended(fleet, name).text == "its controller exited"
    assert_clean(fleet)


def test_it_gives_way_to_a_real_job(fleet: SwapFleet) -> None:
    name = hanging(fleet)
    peer = fleet.peer(fleet.agents["n2"], job="real", rank=0, world_size=1)
    assert "n2 has left" in ended(fleet, name).text
    assert_clean(fleet)
    assert "ranks of real" in gridctl(fleet.root, "rehearse", *NODES, *YES, expect=3).stderr
    assert peer.process.poll() is None
    peer.end()
    wait_for("the job is gone", lambda: fleet.agents["n2"].client().status().ranks[0].state == "lost")


@pytest.mark.parametrize("reason", first_in_ci("the swap's", "a person's"))
def test_a_restarted_agent_cleans_up_and_lifts_only_the_rehearsals_cordon(reason: str) -> None:
    with swap_fleet() as made:
        (agent,) = made.nodes("n1", config=f'rehearsal_folders = ["{made.out}"]\n')
        (made.out / "hangs.py").write_text(HANGS)
        client = agent.client()
        client.lease()
        client.op("rehearsal.begin", plain(Begin(ID, Program(["python", "-m", "hangs"], str(made.out)), 600)))
        client.op("rehearsal.pace", plain(Pace(ID, 50, 8, "the swap's")))
        client.op("rehearsal.start", plain(Start(ID, f"{ID}.swap", 1, 0, 1)))
        client.op("node.cordon", {"reason": reason})
        wait_for("the rank runs", lambda: len(processes(made.root)) == 2)
        agent.end(signal.SIGKILL)
        agent.start()
        wait_for("it has cleaned up", lambda: not (agent.home / "rehearsal").exists())
        assert processes(made.root) == []
        assert agent.client().status().cordoned == (reason == "a person's")


@pytest.mark.matrix
def test_an_agent_keeps_the_deadline_without_a_controller() -> None:
    with swap_fleet() as made:
        client = made.nodes("n1")[0].client()
        client.lease()
        assert client.op("rehearsal.begin", plain(Begin(ID, Program(), 0.1))).state == "done"
        wait_for("it has ended", lambda: client.status().rehearsal is None)
        assert_clean(made)


@pytest.mark.rotating
@pytest.mark.timeout(1800)
def test_a_pass_counts_against_nothing_and_ends_the_plans_note() -> None:
    with idle_fleet() as made:
        name = start(made)
        until(records(Tail(made.home.journal, 0)), "specialise")
        assert made.agents["n2"].client().status().cordoned
        client = made.kill_controller()
        assert ended(made, name).state == "stopped"
        assert_clean(made)

        found = report(made.root, *NODES, "--", "python", f"{made.out}/rehearsed.py", "ddp")
        assert [trial["identity"] for trial in found["trials"][1:]] == ["yes"] * 5
        assert found["trials"][2]["bytes_per_s"] > 0
        assert any("rng/python" in note for note in found["notes"])
        assert data(made.root, "rehearsals", found["id"]) == found
        page_shows("train/gpus.md", gridctl(made.root, "rehearsals", found["id"]).stdout)
        assert_clean(made)
        written = list(read(made.home.journal))
        assert not [r for r in written if r.kind in ("incident", "decision", "notice") or "death" in r.data]
        counts = "(FROM handovers SELECT count(*)) h, (FROM jobs SELECT count(*)) j, count(*) r FROM runs"
        assert data(made.root, "sql", f"SELECT {counts}") == [{"h": 0, "j": 0, "r": 5}]
        assert "overrides\n\nnone" in gridctl(made.root, "review", "--week", "this").stdout
        gridctl(made.root, "audit", "verify")

        made.train("n1", "n2")
        made.park("n3")
        training(client)
        parked(client)
        assert not [note for note in client.preview(Request(node="n2")).notes if "rehears" in note]


@pytest.mark.rotating
@pytest.mark.timeout(1800)
def test_state_that_stays_behind_fails_although_the_losses_agree() -> None:
    with idle_fleet() as made:
        made.home.policy_file.write_text("shadow_above_bytes = 1\n")  # as for a large model
        found = report(made.root, *NODES, "--", "python", f"{made.out}/rehearsed.py", "hidden", expect=7)
        swap = found["trials"][2]
        assert (found["state"], swap["losses"], swap["digests"]) == ("failed", "identical", "different")
        assert found["trials"][3]["identity"] == "yes"
        assert_clean(made)
        made.train("n1", "n2")
        made.park("n3")
        training(client := made.controller())
        parked(client)
        plan = client.preview(Request(node="n2"))
        assert f"failed: see `gridctl rehearsals {found['id']}`" in plan.notes[-1]


@pytest.mark.rotating
@pytest.mark.timeout(1800)
def test_a_local_rehearsal_of_fsdp_is_journaled(fleet: SwapFleet) -> None:
    command = ("--local", "--", "python", str(SCRIPT), "fsdp")
    found = report(fleet.root, *command, TMPDIR=str(fleet.out), CUDA_VISIBLE_DEVICES="")
    assert "hot standby" in found["trials"][4]["text"]
    assert "CPU with gloo" in found["notes"][0]
    assert [(one["device"], one["state"]) for one in found["slots"]] == [("CPU", "exact")]
    assert data(fleet.root, "rehearsals")[-1] == found
    assert json.loads((fleet.root / f"{found['id']}.json").read_text())["state"] == "passed"
    assert processes(fleet.out, "GRIDCTL_DEMO") == list(fleet.out.glob("gridctl-*")) == []
