"""A Lightning script that clears its logs, and opens one of them in a start hook. It saves every ten steps.

With `resumes`, it begins from a checkpoint that is removed later. With `rotates`, a hook keeps one file of
weights, and a folder and a new file for each epoch; it saves nothing else, and rank 0 dies there once if the
file `kill` exists. With `folds`, a short run with the same output folder comes first. With `epochs`, it
trains six, and saves at the end of each. With `stream`, it reads one twice.
"""

import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset

RANKS = int(os.environ["WORLD_SIZE"])


class Model(lightning.LightningModule):
    before = None

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

    def on_train_start(self):
        self.file = open(f"hook{self.global_rank}", "w")  # noqa: SIM115 - as scripts do
        print("head", file=self.file, flush=True)

    def training_step(self, batch):
        time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_):
        with open(f"out/rank-{self.global_rank}.jsonl", "a+") as file:
            print(json.dumps([self.global_step, "", time.time(), os.getpid()]), file=file)
        self.trainer.should_stop = self.global_step >= int(Path("stop").read_text())

    def on_train_epoch_end(self):
        if "rotates" in sys.argv and self.global_rank == 0:
            os.mkdir(f"epoch-{self.current_epoch}")
            open(f"score-{self.current_epoch}.json", "x").close()
            torch.save(self.state_dict(), f"weights-{self.current_epoch}.pt")
            if self.before:
                os.remove(self.before)
            self.before = f"weights-{self.current_epoch}.pt"
            if os.path.exists("kill"):
                os.rename("kill", "killed")
                os.kill(os.getpid(), signal.SIGKILL)


class Rows(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(45, 1))


def fit(data, start=None, **options):
    trainer = lightning.Trainer(
        accelerator="cpu", devices=RANKS, strategy="ddp", logger=False, enable_progress_bar=False, **options
    )
    trainer.fit(Model(), DataLoader(data), ckpt_path=start)


if os.environ["RANK"] == "0":
    shutil.rmtree("logs", ignore_errors=True)
    os.makedirs("logs", exist_ok=True)
samples = torch.ones(10 * RANKS, 1)
if "folds" in sys.argv:
    fit(samples, max_steps=3)
saver = ModelCheckpoint("model", "{step}", every_n_train_steps=None if "epochs" in sys.argv else 10)
if "rotates" in sys.argv:
    fit(samples, max_epochs=999, enable_checkpointing=False)
elif "epochs" in sys.argv:
    fit(samples, max_epochs=6, max_steps=999, callbacks=[saver])
elif "stream" in sys.argv:
    fit(Rows(), max_epochs=2, callbacks=[saver])
else:
    fit(samples, "model/step=10.ckpt" if "resumes" in sys.argv else None, max_epochs=999, callbacks=[saver])
torch.distributed.destroy_process_group()
