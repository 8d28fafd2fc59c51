"""A script is protected alike, whichever of its imports is the first to need torch."""

import os
import signal

import pytest

from support.fleets.one_line import COMMAND, TRAINER, Training

LIGHTNING = """\
import pytorch_lightning as pl
import json, os, time, torch

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
    def training_step(self, batch):
        time.sleep(0.1)
        return self.layer(batch).square().mean()
    def on_train_batch_end(self, *_):
        with open(f"out/rank-{self.global_rank}.jsonl", "a+") as file:
            print(json.dumps([self.global_step, "", time.time(), os.getpid()]), file=file)

trainer = pl.Trainer(accelerator="cpu", devices=2, strategy="ddp", logger=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(2000, 1)))
"""
SCRIPTS = {"Trainer": "from transformers import Trainer\n" + TRAINER.read_text(), "Lightning": LIGHTNING}
WRAPPER = ("bash", "run.sh")


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("framework", "command"),
    [("Lightning", COMMAND), ("Trainer", WRAPPER), ("Lightning", WRAPPER)],
)
def test_a_script_that_imports_its_trainer_before_torch_has_a_rank_replaced(machine, framework, command):
    """`test_levels.py` has Trainer without a wrapper. A warm Python imports in its own order."""
    machine.flags = ()
    training = Training(machine.folder, TRAINER, 2)
    (machine.folder / "train.py").write_text(SCRIPTS[framework])
    (machine.folder / "run.sh").write_text(" ".join(COMMAND))
    launcher = machine.launch("--nproc-per-node=2", command=command)
    launcher.says("its ranks report the level")
    assert "its ranks report the level live" in launcher.log
    training.advances(20)
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.says("is over: recovered without a person; the rank was replaced")
