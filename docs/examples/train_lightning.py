"""Train a classifier with Lightning. It has no gridctl-specific code.

usage: gridagent exec --framework -- python train_lightning.py FOLDER
"""

import os
import sys
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import BinaryAccuracy

folder = Path(sys.argv[1])


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 1))
        self.accuracy = BinaryAccuracy()

    def forward(self, x):
        return self.layers(x).squeeze(1)

    def training_step(self, batch, index):
        logits = self(batch[0])
        loss = nn.functional.binary_cross_entropy_with_logits(logits, batch[1])
        self.accuracy(logits, batch[1])
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, index):
        loss = nn.functional.binary_cross_entropy_with_logits(self(batch[0]), batch[1])
        self.log("val_loss", loss, sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]


class WriteLosses(lightning.Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        with (folder / f"losses-{trainer.global_rank}.txt").open("a") as file:
            print(trainer.current_epoch, index, outputs["loss"].item().hex(), file=file)


lightning.seed_everything(0)
inputs = torch.randn(168, 16)
dataset = TensorDataset(inputs, (inputs.sum(1) > 0).float())
devices = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
trainer = lightning.Trainer(
    strategy="ddp",
    devices=devices,
    num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
    max_epochs=10,
    log_every_n_steps=1,
    logger=CSVLogger(folder),
    callbacks=[WriteLosses(), ModelCheckpoint(monitor="val_loss", save_top_k=2)],
)
trainer.fit(Classifier(), DataLoader(dataset, 8, shuffle=True), DataLoader(dataset, 28))
