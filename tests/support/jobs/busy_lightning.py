"""An unchanged Lightning script with much going on. usage: busy_lightning.py FOLDER [manual]"""

import os
import sys
from pathlib import Path

import pytorch_lightning as pl
import torch
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

folder, manual = Path(sys.argv[1]), "manual" in sys.argv
pl.seed_everything(0)
dataset = TensorDataset(torch.randn(84 if manual else 156, 8), torch.randn(84 if manual else 156, 1))


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 1))
        self.scale = torch.rand(8)
        self.outputs = []
        self.mean = torchmetrics.MeanMetric()
        self.automatic_optimization = not manual

    def forward(self, x):
        return self.layers(x * self.scale)

    def training_step(self, batch, index):
        loss = nn.functional.mse_loss(self(batch[0]), batch[1])
        self.outputs.append(loss.detach())
        self.log("loss", loss, on_epoch=True, prog_bar=True)
        self.mean.update(loss)
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        if index == 1:
            self.log("seldom", loss, on_step=False, on_epoch=True, reduce_fx="max", sync_dist=True)
        if manual:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def on_train_epoch_end(self):
        self.log("median", torch.stack(self.outputs).median(), sync_dist=True)
        self.outputs.clear()

    def validation_step(self, batch, index):
        self.log("val_loss", nn.functional.mse_loss(self(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self):
        if not manual:  # this opens the loader before the fit begins
            self.planned_steps = self.trainer.estimated_stepping_batches
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.8, threshold=0.1)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "median"}}


class Data(pl.LightningDataModule):
    """Its hook draws random numbers and counts, and a callback anneals the noise."""

    def __init__(self):
        super().__init__()
        self.dataset, self.noise, self.batches = dataset, 0.5, 0

    def train_dataloader(self):
        return DataLoader(self.dataset, 4, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.dataset, 26)

    def on_after_batch_transfer(self, batch, index):
        self.batches += self.trainer.training
        return batch[0], batch[1] + torch.randn_like(batch[1]) * self.noise / (1 + self.batches)


class Journal(pl.Callback):
    def __init__(self):
        self.total = 0.0

    def on_fit_start(self, trainer, module):
        self.file = (folder / f"losses-{trainer.global_rank}.txt").open("w")

    def on_train_start(self, trainer, module):
        torch.nn.init.zeros_(module.layers[0].bias)

    def on_train_epoch_start(self, trainer, module):
        module.scale *= 0.99
        module.layers[2].p *= 0.9
        print("epoch", trainer.current_epoch, file=self.file, flush=True)

    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        self.total += outputs["loss"].item() + batch[0].sum().item()
        print(trainer.global_step, index, self.total, file=self.file, flush=True)

    def on_validation_end(self, trainer, module):
        trainer.datamodule.noise *= 0.9
        metrics = {name: value.item() for name, value in sorted(trainer.callback_metrics.items())}
        print(metrics, file=self.file, flush=True)


callbacks = pl.callbacks
pl.Trainer(
    strategy="ddp",
    devices=1,
    num_nodes=int(os.environ["WORLD_SIZE"]),
    max_epochs=10,
    accumulate_grad_batches=1 if manual else 2,
    gradient_clip_val=None if manual else 1.0,
    check_val_every_n_epoch=2,
    num_sanity_val_steps=0,
    log_every_n_steps=2,
    logger=pl.loggers.CSVLogger(folder),
    callbacks=[
        Journal(),
        callbacks.TQDMProgressBar(),
        callbacks.LearningRateMonitor("step"),
        callbacks.EarlyStopping("val_loss", patience=20),
        callbacks.ModelCheckpoint(every_n_train_steps=7, save_top_k=-1, save_last=True),
    ],
).fit(Model(), datamodule=Data())
