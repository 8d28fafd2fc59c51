"""After a kill, a script's own files end as if there had been none."""

import json
import os
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import AGREED, COMMAND, COUNTER, Training
from support.fleets.snapshot_steps import wait_for_slots
from support.marks import first_in_ci, in_rotation


@pytest.mark.parametrize("level", first_in_ci("live", "checkpoint"))
def test_repeated_steps_write_no_row_twice_and_lose_no_renamed_file(machine, level) -> None:
    training = Training(machine.folder, COUNTER.with_name("keeps_files.py"), 2)
    launcher = machine.launch("--nproc-per-node=2", f"--protect={level}", "--max-restarts=1")
    training.advances()
    training.advances(2 * wait_for_slots(machine) + 2)
    killed = training.pid(1)
    fatal_step = training.step() + 30
    (machine.folder / "fatal.new").write_text(str(fatal_step))
    (machine.folder / "fatal.new").replace(machine.folder / "fatal")
    wait_for("a new process", lambda: training.pid(1) != killed)
    training.advances()
    training.stop_soon()
    assert launcher.status() == 0

    out = machine.folder / "out"
    steps = list(range(training.step() + 1))
    aside = {file.name.split(".")[0]: file for file in (training.job().path / "cut-rows").iterdir()}
    assert len(training.rows(1)) > len(steps)
    for rank in range(2):
        saves = [(out / f"{name}-{rank}.txt").read_text() for name in ("previous", "latest")]
        assert saves == ["0", str(fatal_step)]
        ran = training.rows(rank)
        losses = {step: float.fromhex(loss) for step, loss, _, _ in ran}
        table = (out / f"metrics-{rank}.csv").read_text().splitlines()
        assert table == ["step,loss", *(f"{step},{losses[step]}" for step in steps)]
        log = (out / f"log-{rank}.jsonl").read_text().splitlines()
        assert log == [json.dumps([rank, step]) for step in steps]
        if len(ran) > len(steps):
            assert len(aside[f"log-{rank}"].read_text().splitlines()) == len(ran) - len(steps)
            assert launcher.log.count(f"{aside[f'log-{rank}']} keeps them") == 1
        assert (out / f"messages-{rank}.log").read_text().split() == [str(row[0]) for row in ran]
    shared = (out / "all-ranks.jsonl").read_text().splitlines()
    assert len(shared) == len(training.rows(0)) + len(training.rows(1))


@pytest.mark.matrix
def test_a_checkpoint_takes_the_files_back_too_and_exports_without_them(machine) -> None:
    training = Training(machine.folder, COUNTER.with_name("keeps_files.py"), 1)
    launcher = machine.launch("--protect=checkpoint")
    training.advances()
    launcher.process.terminate()
    launcher.status()
    machine.do("checkpoint", "export", "train", "exported", *AGREED)
    assert not [file for file in machine.folder.glob("exported*/**/*.*") if b"file_ends" in file.read_bytes()]
    log = machine.folder / "out" / "log-0.jsonl"
    log.write_text(f"{log.read_text()}a row of a lost step\n")
    launcher = machine.launch("--protect=checkpoint")
    training.advances()
    training.stop_soon()
    assert launcher.status() == 0
    assert log.read_text().splitlines() == [json.dumps([0, step]) for step in range(training.step() + 1)]


@pytest.mark.parametrize(
    ("framework", "level"), in_rotation(("trainer", "live"), ("lightning", "live"), ("trainer", "checkpoint"))
)
def test_the_rows_of_a_frameworks_hooks_are_those_under_torchrun(machine, framework, level) -> None:
    training = Training(machine.folder, COUNTER.with_name("logs_hooks.py"), 2)
    launcher = machine.launch("--nproc-per-node=2", f"--protect={level}", command=(*COMMAND, framework))
    training.advances()
    for count in (1, 2):
        training.advances(2 * wait_for_slots(machine) + 2)
        os.kill(training.pid(count % 2), signal.SIGKILL)
        machine.has_recovered(count)
    training.stop_soon()
    assert launcher.status() == 0
    reference = training.reference(machine.folder / "reference", framework)
    for name in ("out/hooks-0.txt", "out/hooks-1.txt"):
        rows, expected = ((one.folder / name).read_text().splitlines() for one in (training, reference))
        assert rows == expected
