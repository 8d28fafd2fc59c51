"""The jobs of a folder, running and ended: how they are listed, told in the log, stopped and removed."""

import json
import os
import re
import shlex
import signal
import tarfile

import pytest

from gridctl.cli.exits import Exit
from support.fleets.agents import wait_for
from support.fleets.command_line import OnTerminal
from support.fleets.one_line import AGREED, COMMAND, COUNTER, SESSION, Training, Workstation
from support.manual import examples_of, match_output

TWO = "--nproc-per-node=2"
#: Its runner hears of a takeover only after the other runners have.
SLOW_REPORTS = "import gridagent.runner.reports\ngridagent.runner.reports._POLL_S = 4.0\n"
FAILING = """\
import os, sys
print("my private data")
raise ValueError("the rate " + os.environ["RATE"] + " is too high")
"""


def listed(machine: Workstation) -> dict[str, dict]:
    return {job["name"]: job for job in machine.data("jobs")}


def check_export(machine: Workstation, steps_done: int) -> None:
    machine.do("checkpoint", "export", "train", "weights", *AGREED)
    exported = (machine.folder / "weights" / "export.json").read_text()
    is_earlier = int(re.search(r"train@(\d+)", exported)[1]) < steps_done
    assert ("NOT the last weights" in exported) == is_earlier


@pytest.mark.matrix
def test_a_job_is_killed_stopped_twice_and_continued_by_its_line(machine, tmp_path) -> None:
    training = Training(machine.folder, SESSION, 2)
    launcher = machine.launch(TWO, "--fresh")
    wait_for("torch has started", lambda: training.rows(0))
    training.advances(30)
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.says("is over: recovered without a person")
    wait_for("it has a checkpoint", lambda: machine.data("checkpoint", "list", "train"))
    assert "its ranks write a checkpoint" in machine.do("jobs", "stop", "train", "--dry-run")
    assert machine.gridctl("jobs", "remove", "train", *AGREED).returncode == Exit.REFUSED
    assert machine.gridctl("jobs", "stop", "train").returncode == Exit.REFUSED, "nobody has confirmed it"
    answer = machine.gridctl("jobs", "stop", "train", *AGREED)
    assert answer.returncode == 0, answer.stderr
    assert launcher.status() == 143
    assert "and the same line continues it" in launcher.log
    assert len(re.findall("FAULT at .*killed by SIGKILL", launcher.log)) == 1
    assert len(re.findall("SIGKILL", launcher.log.partition("digest:")[0])) == 1
    assert "gridctl fix" not in launcher.log
    assert "COULD NOT SAVE" not in launcher.log

    job, last = listed(machine)["train"], training.step()
    assert (job["state"], job["level"], job["step"]) == ("stopped", "live", last + 1)  # it counts from 0
    assert f"is stopped at step {last + 1}: {job['why']}" in answer.stderr
    assert f"it has saved its last step, {last + 1}\n" in launcher.log
    assert max(one["step"] for one in machine.data("checkpoint", "list", "train")) == last + 1
    assert job["loss"] == pytest.approx(float.fromhex(training.rows(0)[-1][1]))
    assert job["why"].endswith("has stopped it (a test)")
    assert min(job["lost_s"], job["trained_s"], job["size_bytes"]) > 0
    match_output(next(iter(examples_of("train/my-jobs.md"))).output, machine.do("jobs"))
    assert "(a test)" in machine.do("audit", "export")

    words = shlex.split(job["continue_line"])
    flags = words[words.index("launch") + 1 : words.index("--")]
    assert flags == [*machine.flags, TWO, "--continue=train"]
    launcher = machine.launch(*flags, command=tuple(words[words.index("--") + 1 :]))
    training.advances(20)
    launcher.process.send_signal(signal.SIGINT)
    assert launcher.status() == 130
    assert "Ctrl-C: the job saves a checkpoint" in launcher.log
    assert "COULD NOT SAVE" not in launcher.log
    interrupted = training.step()
    assert f"it has saved its last step, {interrupted + 1}\n" in launcher.log

    training.stop_soon()
    assert machine.launch(TWO).status() == 0
    steps = [row[0] for row in training.rows(0)]
    assert [steps.count(step) for step in (last, last + 1, interrupted, interrupted + 1)] == [1] * 4
    training.check_against_torchrun(tmp_path / "reference")
    job = machine.data("jobs", "train")
    assert (job["state"], job["continue_line"], job["step"]) == ("finished", "", len(set(steps)))
    assert [event["kind"] for event in job["events"] if event["kind"] != "went back"] == [
        *("fault", "continued", "continued")
    ]
    check_export(machine, len(set(steps)))


@pytest.mark.rotating
def test_a_warm_replacement_that_reports_late_lives_and_a_stop_that_cannot_save_says_so(machine) -> None:
    training = Training(machine.folder, SESSION, 2)
    script = machine.folder / "train.py"
    script.write_text(SLOW_REPORTS + script.read_text())
    launcher = machine.launch(TWO, "--keep-warm")
    wait_for("torch has started", lambda: training.rows(0))
    training.advances(30)
    wait_for("both ranks have a warm Python", lambda: len(launcher.processes("gridagent_warm")) == 2)
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.says("is over: recovered without a person; the rank was replaced")
    assert launcher.log.count("FAULT at") == 1

    training.advances(10)
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.process.send_signal(signal.SIGINT)
    assert launcher.status() == 130
    found = machine.data("checkpoint", "list", "train")
    saved = max((one["step"] for one in found if one["state"] != "incomplete"), default=0)
    is_behind = saved < listed(machine)["train"]["step"]
    assert ("COULD NOT SAVE" in launcher.log) == is_behind
    assert ("COULD NOT SAVE" in listed(machine)["train"]["why"]) == is_behind
    assert "being recovered" not in launcher.log
    digest = machine.data("digest")
    assert not digest["waiting"], "a job that a person has stopped waits for nobody"
    assert "running" not in {fault["outcome"] for fault in digest["faults"]}


def check_bundle(machine: Workstation, incident: str) -> None:
    machine.gridctl("--context", "fail", "doctor", "--bundle", "bundle.tar.gz")
    with tarfile.open(machine.folder / "bundle.tar.gz") as archive:
        parts = {name.partition("/")[2]: archive.extractfile(name).read() for name in archive.getnames()}
    assert "torch" in json.loads(parts["versions.json"])
    assert json.loads(parts["job.json"])["starts"]["1"]["start"]["level"]
    assert b"fail.py" in parts["tracebacks.json"]
    assert b"private data" not in parts["tracebacks.json"]
    assert incident.encode() in parts["journal.json"]
    assert not re.search(rb"hunter2|s3cret|PRIVATE KEY", b"".join(parts.values()))


def check_console(top) -> None:
    console = OnTerminal(top / ".gridctl", "tui", TERM="xterm")
    try:
        console.sees("lost: its launchers were killed")
        console.presses("/fail\r")
        console.sees("to continue .*RATE=0.2")
        console.presses("\r")
        console.sees("ENDED.*job fail has failed")
        console.presses("L")
        console.sees("my private data")
        console.presses("[P")
        console.sees("Timeline")
        console.screen = ""
        console.presses(":job fail\r")
        console.sees("What has happened")
    finally:
        console.kill()
        console.ends()


@pytest.mark.quick
def test_every_job_of_a_folder_says_how_it_ended(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)
    (machine.folder / "fail.py").write_text(FAILING)
    hook = "--notify=http://127.0.0.1:1/hooks/s3cret-path"
    failing = machine.launch(hook, command=("python", "fail.py", "--api-key", "hunter2"), RATE="0.2")
    killed = machine.launch(command=(*COMMAND, "--seed", "1"))
    training.advances()
    wait_for("it is listed", lambda: listed(machine).get("train", {}).get("state") == "training")
    assert failing.status() == 1
    killed.lose()

    jobs = listed(machine)
    assert {name: job["state"] for name, job in jobs.items()} == {"train": "lost", "fail": "failed"}
    assert re.search(r"lost at [\d :-]+: its launchers were killed", machine.do("jobs"))
    assert re.search(r"time lost: +>0 s", machine.do("jobs", "train")), "nobody has counted what it costs"
    assert "its launchers were killed" in machine.do("digest", "--job", "train")
    assert "gridctl digest --job fail" in machine.do("--context", "train", "digest")
    assert "its launchers were killed" in machine.gridctl("fix", "train").stdout
    assert "ValueError: the rate 0.2 is too high" in jobs["fail"]["why"]
    assert jobs["fail"]["continue_line"].startswith("RATE=0.2 gridctl launch ")
    assert jobs["fail"]["continue_line"].endswith(' -- python fail.py --api-key "${API_KEY:?}"')
    assert ' --notify="${NOTIFY:?}" ' in jobs["fail"]["continue_line"]
    with_gap = machine.gridctl("launch", "--continue=fail", "--", "python", "fail.py", "[redacted]")
    assert (with_gap.returncode, "put the secret there" in with_gap.stderr) == (Exit.USAGE, True)
    assert "RATE=0.2" in jobs["fail"]["differs"]
    assert [job["name"] for job in machine.data("jobs", "--where", "state=failed")] == ["fail"]

    incident = re.findall(r"i-[0-9a-f]{8}", failing.log)[0]
    top, machine.folder = machine.folder, machine.folder / "out"
    assert "the rate 0.2 is too high" in machine.do("incident", "report", incident)
    check_bundle(machine, incident)
    machine.folder = top
    check_console(top)

    refused = machine.gridctl("jobs", "remove", "fail", "train", *AGREED)
    assert "may still be training" in refused.stderr
    assert set(listed(machine)) == {"train", "fail"}, "one refusal removes nothing"
    machine.do("jobs", "remove", "--older-than", "1d", *AGREED)
    machine.do("jobs", "remove", "fail", *AGREED)
    assert set(listed(machine)) == {"train"}
    assert sorted(os.listdir(top / ".gridctl")) == [".gitignore", "jobs", "policy.toml", "waiting"]
    assert (top / "fail.py").exists()


def test_the_console_stops_and_removes_a_job_and_a_second_ctrl_c_ends_one(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)
    launcher = machine.launch()
    training.advances()
    console = OnTerminal(machine.folder / ".gridctl", "tui", TERM="xterm")
    try:
        console.sees("training")
        for key, announced, done in (("s", "CANNOT SAVE", "is stopped"), ("d", "NOT BE", "removed train")):
            console.screen = ""
            console.presses("Aa" if key == "s" else "a")
            console.sees("choose an action")
            console.presses(key)
            console.sees(f"(?s){announced}.*type it")
            console.presses("train\rdone with it\r")
            console.sees(done)
    finally:
        console.kill()
        console.ends()
    assert launcher.status() == 143
    assert not training.job().path.exists()

    stubborn = "import signal, time; signal.signal(2, lambda *_: print('no')); print('up'); time.sleep(600)"
    launcher = machine.launch("--job=deaf", command=("python", "-u", "-c", stubborn))
    launcher.says("\nup\n")
    launcher.process.send_signal(signal.SIGINT)
    launcher.says("\nno\n")
    launcher.process.send_signal(signal.SIGINT)
    assert launcher.process.wait(25) == 130


@pytest.mark.rotating
def test_a_hang_has_one_state_on_every_screen(machine) -> None:
    (machine.folder / "train.py").write_text(
        "import os, time, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "for step in range(10**6):\n"
        "    time.sleep(3000 if dist.get_rank() and os.path.exists('hang') else 0.1)\n"
        "    dist.barrier()\n"
        "    print('step', step, 'loss', 0.5, flush=True)\n"
    )
    launcher = machine.launch(TWO, command=("python", "train.py"))
    launcher.says("step 250")
    (machine.folder / "hang").touch()
    launcher.says("WARNING: train is stalled")
    (incident,) = machine.data("incidents")
    assert "not stalled" not in incident["fix"]["text"]
    assert listed(machine)["train"]["outcome"] == "stalled"
    assert re.search(r"train +stalled", machine.do("jobs"))
    wait_for("other commands learn it", lambda: '"state":"stalled"' in machine_progress(machine))
    last = max(map(int, re.findall(r"step (\d+) loss", launcher.log)))
    wait_for("its printed step is shown", lambda: re.search(rf"stalled +{last} +0.5000", machine.do("jobs")))
    page = machine.do("jobs", "train")
    assert f"{last} (as last printed)" in page
    assert "RUNNER PID" in page

    launcher.process.send_signal(signal.SIGINT)
    assert launcher.status() == 130
    assert "it was NOT SAVED" in launcher.log
    assert "it was stopped while it stood still" in launcher.log
    assert "nobody is needed" not in launcher.log
    assert listed(machine)["train"]["lost_s"] > 20
    assert "gridctl collect" not in machine.do("incident", "report", incident["id"])


def test_nothing_but_its_last_lines_outlives_a_jobs_killed_launcher(machine) -> None:
    (machine.folder / "train.py").write_text("import time\nprint('step 7 loss 0.25')\ntime.sleep(3000)\n")
    launcher = machine.launch(command=("python", "-u", "train.py"))
    launcher.says("step 7")
    wait_for("the node has kept it", lambda: "step 7" in machine.gridctl("logs", "train").stdout)
    launcher.processes()  # notes its temporary folders
    launcher.process.kill()
    wait_for("nothing is left", lambda: not launcher.leftovers())
    wait_for("it is in the job's folder", lambda: listed(machine)["train"]["step"] == 7)


def machine_progress(machine: Workstation) -> str:
    return (machine.folder / ".gridctl/jobs/train/progress.json").read_text()
