"""At the level `checkpoint`, a Lightning job that selects its best model ends as an undisturbed one does."""

import json
import os
import signal
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import Workstation
from support.fleets.planting import without_adapters
from support.fleets.reference_run import run_reference, torchrun_line

#: Its validation loss is best early on, and then has the scheduler lower the rate in every epoch.
SCRIPT = """\
import json, os, pathlib, time
import lightning, torch, torchmetrics
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.mean = torchmetrics.MeanMetric()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.8, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "val"}}
    def training_step(self, batch):
        if self.global_step == int(os.environ.get("DIE_AT", -1)) and not os.path.exists("died"):
            pathlib.Path("died").touch()
            os.kill(os.getpid(), 9)
        if self.global_step >= 45 and os.path.exists("slow"):
            pathlib.Path("is-slow").touch()
            time.sleep(0.3)
        loss = self.layers(batch).square().mean()
        self.mean(loss.detach())
        self.log_dict({"loss": loss, "mean": self.mean}, on_step=False, on_epoch=True)
        self.log("most", loss, on_step=False, on_epoch=True, reduce_fx="max")
        return loss
    def on_train_epoch_end(self):
        averages = [self.trainer.callback_metrics[name].item() for name in ("loss", "mean", "most")]
        pathlib.Path(f"averages-{self.global_rank}-{self.current_epoch}").write_text(str(averages))
    def validation_step(self, batch):
        self.log("val", float(abs(self.current_epoch - 1)), sync_dist=True)

lightning.seed_everything(0)
data = torch.utils.data.DataLoader(torch.randn(40, 4), 2, shuffle=True)
saver = ModelCheckpoint(monitor="val", filename="{epoch}")
newest = ModelCheckpoint(filename="newest-{epoch}")
trainer = lightning.Trainer(
    accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), strategy="ddp", max_epochs=12,
    logger=CSVLogger("logs"), callbacks=[saver, newest], enable_progress_bar=False,
    limit_train_batches=10,
)
model = Model()
trainer.fit(model, data, torch.utils.data.DataLoader(torch.ones(2, 4)))
if trainer.is_global_zero:
    weights = [parameter.tolist() for parameter in model.parameters()]
    files = sorted(map(str, pathlib.Path("logs").rglob("*.ckpt")))
    result = {"best": os.path.relpath(saver.best_model_path), "files": files, "weights": weights}
    pathlib.Path("result.json").write_text(json.dumps(result))
torch.distributed.destroy_process_group()
"""
COMMAND = ("python", "train.py")


@pytest.fixture
def machine(machine: Workstation) -> Workstation:
    (machine.folder / "train.py").write_text(SCRIPT)
    return machine


def result_in(folder: Path) -> dict:
    averages = {file.name: file.read_text() for file in folder.glob("averages-*")}
    return json.loads((folder / "result.json").read_text()) | averages


def undisturbed(folder: Path, ranks: int) -> dict:
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    run_reference(torchrun_line(ranks, COMMAND[1:]), folder, {})
    return result_in(folder)


@pytest.mark.rotating
@pytest.mark.parametrize(("ranks", "has_adapter"), [(1, True), (2, True), (1, False), (2, False)])
def test_a_stop_within_an_epoch_changes_neither_the_best_model_nor_the_weights(
    machine, tmp_path, ranks, has_adapter
):
    if not has_adapter:
        without_adapters(machine)
    flags = (f"--nproc-per-node={ranks}", "--protect=checkpoint")
    (machine.folder / "slow").touch()
    first = machine.launch(*flags, command=COMMAND)
    wait_for("the fifth epoch", (machine.folder / "is-slow").exists)
    first.says("gridctl's checkpoints take")
    os.kill(first.process.pid, signal.SIGTERM)
    assert first.status() == 75
    (machine.folder / "slow").unlink()
    again = machine.launch(*flags, command=COMMAND)
    assert again.status() == 0
    assert ("has taken over rank 0" if has_adapter else "Lightning resumes from step") in again.log
    assert result_in(machine.folder) == undisturbed(tmp_path / "reference", ranks)
    assert [job["step"] for job in machine.data("jobs")] == [120]


@pytest.mark.rotating
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_kill_goes_back_no_further_than_the_scripts_last_save(machine, ranks):
    without_adapters(machine)
    launcher = machine.launch(
        f"--nproc-per-node={ranks}", "--protect=checkpoint", command=COMMAND, DIE_AT="75"
    )
    assert launcher.status() == 0
    assert "Lightning resumes from step 70" in launcher.log
    assert result_in(machine.folder)["best"] == "logs/lightning_logs/version_0/checkpoints/epoch=1.ckpt"
