"""The demo's job as a Lightning script, with no changes for gridctl."""

import os
from typing import Any

import lightning
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from gridctl.demo import record
from gridctl.demo.model import BATCH, ByteModel


class Module(lightning.LightningModule):  # type: ignore[misc]
    """The demo's model with its loss and optimizer."""

    def __init__(self) -> None:
        super().__init__()
        self.model = ByteModel()

    def training_step(self, batch: Tensor) -> Tensor:
        loss = record.compute_loss(self.model, batch)
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


class Record(lightning.Callback):  # type: ignore[misc]
    """Log each step's loss, and stop training at the step that the stop file names."""

    def on_train_batch_end(self, trainer: Any, _module: Any, outputs: dict[str, Tensor], *_: Any) -> None:
        trainer.should_stop = record.step_done(trainer.global_step - 1, outputs["loss"].item())


def main() -> None:
    """Train until the step that the stop file names."""
    dataset: Any = record.samples()
    module, devices = Module(), int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=devices,
        num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
        max_epochs=-1,
        gradient_clip_val=1.0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[Record()],
    )
    trainer.fit(module, DataLoader(dataset, BATCH, shuffle=True))
    record.write_digests(module, trainer.optimizers[0])


if __name__ == "__main__":
    main()
