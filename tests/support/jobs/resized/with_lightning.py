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
        progress = self.trainer.fit_loop.epoch_loop.batch_progress.total
        assert progress.processed // self.trainer.accumulate_grad_batches == self.global_step
        assert progress.completed == progress.processed - 1
        self.trainer.should_stop = common.is_done(self.global_step)

    def configure_optimizers(self):
        # With a small eps, Adam would hide a wrong scale of the gradients.
        optimizer = torch.optim.AdamW(self.parameters(), 1e-2, eps=1e-2)
        schedule = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 1e-2, total_steps=self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def deepspeed_on_cpus():
    strategies = lightning.pytorch.strategies
    strategies.deepspeed._validate_device_index_selection = lambda _: None

    class OnCpus(strategies.DeepSpeedStrategy):
        setup_environment = strategies.DDPStrategy.setup_environment  # its own insists on a GPU
        root_device = torch.device("cpu", 0)

    return OnCpus(config=common.deepspeed_config() | {"train_micro_batch_size_per_gpu": common.BATCH})


per_node = int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy=deepspeed_on_cpus() if common.uses_deepspeed() else "ddp",
    num_nodes=4 // per_node,
    devices=per_node,
    max_epochs=200,
    accumulate_grad_batches=2,
    enable_progress_bar=False,
    logger=lightning.pytorch.loggers.CSVLogger("out"),
)
trainer.fit(Module(), torch.utils.data.DataLoader(common.samples(), common.BATCH, shuffle=True))
