"""A Lightning script whose structure changes in training. usage: changing_lightning.py FOLDER KIND..."""

import os
import sys
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

folder, kinds = Path(sys.argv[1]), sys.argv[2:]
if "dated" in kinds:  # as Hydra does
    (own := folder.parent / "dated" / str(time.time_ns())).mkdir(parents=True)
    os.chdir(own)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.backbone, self.head = nn.Sequential(nn.Linear(8, 8), nn.Tanh()), nn.Linear(8, 1)

    def training_step(self, batch, index):
        return (self.head(self.backbone(batch[0])) - batch[0].sum(1, keepdim=True)).square().mean()

    def on_train_batch_end(self, outputs, batch, index):
        with (folder / f"losses-{self.global_rank}.txt").open("a+") as file:
            print(self.current_epoch, index, outputs["loss"].item().hex(), file=file)

    def configure_optimizers(self):
        return torch.optim.Adam((p for p in self.parameters() if p.requires_grad), lr=0.01)

    def train_dataloader(self):
        more = self.current_epoch if "growing" in kinds else 0
        return DataLoader(Subset(dataset, range(21 * (4 + more))), 4 + more, shuffle=True)


lightning.seed_everything(0)
dataset = TensorDataset(torch.randn(300, 8))
callbacks = [ModelCheckpoint(None if "dated" in kinds else folder, save_last=True)]
callbacks += [BackboneFinetuning(1)] * ("groups" in kinds)
trainer = lightning.Trainer(
    strategy="ddp",
    devices=1,
    num_nodes=int(os.environ["WORLD_SIZE"]),
    max_epochs=10,
    logger=False,
    callbacks=callbacks,
    reload_dataloaders_every_n_epochs=int("growing" in kinds),
)
trainer.fit(Model())
