"""What a launched job leaves: its final weights, its frozen ones once, and no state that has diverged."""

import json
import os
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gridctl.cli.exits import Exit
from support.fleets.agents import wait_for
from support.fleets.one_line import AGREED, COUNTER, Training
from support.marks import in_rotation

TWO = "--nproc-per-node=2"
BASE_BYTES = 36 * 1025 * 1024 * 4
EXPORT = ("--format=safetensors", *AGREED)


def stored_bytes(training: Training) -> int:
    return sum(path.stat().st_size for path in training.job().checkpoints.rglob("*") if path.is_file())


def assert_same(one: Path, other: Path) -> None:
    torch.testing.assert_close(load_file(one), load_file(other), rtol=0, atol=0)


@pytest.mark.rotating
@pytest.mark.parametrize("level", ["live", "checkpoint"])
def test_a_job_diverges_continues_and_fails_in_its_last_lines(machine, tmp_path, level) -> None:
    training = Training(machine.folder, COUNTER.with_name("frozen_base.py"), 2)
    flags = (TWO, f"--protect={level}")
    launcher = machine.launch(*flags)
    launcher.says("of frozen weights stored once")
    wait_for("a checkpoint", lambda: len([*training.job().checkpoints.rglob("*.manifest")]) >= 2)
    (machine.folder / "diverges").touch()
    training.advances(2)
    launcher.process.send_signal(signal.SIGTERM)
    assert launcher.status() != 0
    assert "model/aside contains NaN or infinity" in launcher.log
    machine.do("checkpoint", "export", "train", "finite", *EXPORT)
    assert load_file(machine.folder / "finite/model.safetensors")["aside"].isfinite().all()

    (machine.folder / "fails").touch()
    (machine.folder / "diverges").unlink()
    training.stop_at(steps := training.step() + 10)
    launcher = machine.launch(*flags)
    wait_for("the last lines have failed", lambda: not (machine.folder / "fails").exists())
    assert BASE_BYTES < stored_bytes(training) < 1.05 * BASE_BYTES
    assert launcher.status() == 0
    assert BASE_BYTES < stored_bytes(training) < 1.05 * BASE_BYTES
    assert [one["state"] for one in machine.data("checkpoint", "list", "train")][1:] == ["final"]
    machine.do("checkpoint", "export", "train", "weights", *EXPORT)
    reference = training.reference(tmp_path / "reference")
    assert_same(machine.folder / "out/final.safetensors", reference.folder / "out/final.safetensors")
    assert_same(machine.folder / "weights/model.safetensors", reference.folder / "out/final.safetensors")

    for path in training.job().checkpoints.rglob("*.manifest"):
        if json.loads(path.read_text())["manifest"]["shard"].get("is_final"):
            os.remove(path)
    (earlier,) = machine.data("checkpoint", "list", "train")
    if earlier["step"] < steps:
        refused = machine.gridctl("checkpoint", "export", "train", "earlier", *EXPORT)
        assert (refused.returncode, f"has finished at step {steps}" in refused.stderr) == (Exit.REFUSED, True)
    machine.do("checkpoint", "export", f"train@{earlier['step']}", "earlier", *EXPORT)


@pytest.mark.parametrize("ranks", [1, *in_rotation(2)])
def test_a_short_trainer_job_exports_its_best_model(machine, ranks) -> None:
    Training(machine.folder, COUNTER.with_name("best_model.py"), ranks)
    assert machine.launch(f"--nproc-per-node={ranks}").status() == 0
    answer = machine.gridctl("checkpoint", "export", "train", "weights", *EXPORT)
    assert f'LlamaForCausalLM.from_pretrained("{machine.folder / "weights"}")' in answer.stderr
    exported, own = (
        load_file(machine.folder / name / "model.safetensors") for name in ("weights", "out/final")
    )
    torch.testing.assert_close({key: exported[key] for key in own}, own, rtol=0, atol=0)
    assert (machine.folder / "weights/config.json").exists()
