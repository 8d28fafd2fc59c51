"""A Lightning script for four nodes that knows nothing of gridctl."""

import os

import common
import lightning
import torch


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = common.Model()

    def training_step(self, batch):
        loss = self.model(**batch)["loss"]
        common.log(self.global_step, batch, loss, self.optimizers())
        self.log("loss", loss)
        return loss

    def on_train_batch_end(self, *_):
        self.trainer.should_stop = common.is_done(self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 1e-2)
        schedule = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 1e-2, total_steps=self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


per_node = int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    num_nodes=4 // per_node,
    devices=per_node,
    max_epochs=200,
    accumulate_grad_batches=2,
    enable_progress_bar=False,
    logger=lightning.pytorch.loggers.CSVLogger("out"),
)
trainer.fit(Module(), torch.utils.data.DataLoader(common.samples(), common.BATCH, shuffle=True))
