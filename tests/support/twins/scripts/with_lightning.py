import os

import common
import lightning.pytorch as pl
import pieces
import torch
import torchmetrics
from common import SETTINGS, has
from state import Kept, is_kept


def training_loader(batch_size):
    loader = pieces.loader(pieces.training_data(), batch_size, shuffle=not has("stream"))
    return [loader, pieces.loader(pieces.table(common.SAMPLES, seed=3))] if has("two_loaders") else loader


def other_loader(*_):
    return pieces.loader(pieces.table(16, seed=1))


class Data(pl.LightningDataModule):
    val_dataloader = test_dataloader = predict_dataloader = other_loader

    def __init__(self):
        super().__init__()
        self.loaders_made = 0

    def train_dataloader(self):
        self.loaders_made += 1
        return training_loader(self.trainer.lightning_module.batch_size)

    def state_dict(self):
        return {"loaders_made": self.loaders_made}

    def load_state_dict(self, state):
        self.loaders_made = state["loaders_made"]


class Model(pl.LightningModule):
    val_dataloader = test_dataloader = predict_dataloader = other_loader

    def __init__(self, lr=0.01):
        super().__init__()
        self.save_hyperparameters()
        self.batch_size = 4
        self.backbone = pieces.backbone()
        self.head = pieces.head()
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4) if has("metrics") else None
        self.automatic_optimization = not has("manual_optimization")

    def train_dataloader(self):
        return training_loader(self.batch_size)

    def forward(self, inputs):
        return self.head(self.backbone(inputs.to_dense()))

    def training_step(self, batch, batch_idx):
        inputs, labels = batch[0] if has("two_loaders") else batch
        logits = self(inputs)
        loss = torch.nn.functional.cross_entropy(logits, labels)
        common.record(loss)
        self.log("loss", loss, on_epoch=True, sync_dist=True, batch_size=len(labels))
        if self.accuracy is not None:
            self.accuracy(logits, labels)
            self.log("accuracy", self.accuracy, on_epoch=True, batch_size=len(labels))
        if not self.automatic_optimization:
            self.zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
            pieces.step_scheduler(self.lr_schedulers(), 1.0)
        if has("returns_numbers"):
            return {"loss": loss, "value": loss.item(), "samples": len(labels)}
        return loss

    def on_train_batch_start(self, batch, batch_idx):
        return -1 if has("ends_epochs_early") and batch_idx == 9 else None

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", torch.nn.functional.cross_entropy(self(batch[0]), batch[1]), sync_dist=True)

    test_step = validation_step

    def predict_step(self, batch, batch_idx):
        return self(batch[0])

    def configure_optimizers(self):
        if has("asks_for_steps"):
            common.note("steps", self.trainer.estimated_stepping_batches)
        optimizer = pieces.optimizer(self.parameters(), self.hparams.lr)
        scheduler = pieces.scheduler(optimizer)
        if scheduler is None:
            return optimizer
        config = {"scheduler": scheduler, "interval": SETTINGS["scheduler_interval"], "monitor": "loss"}
        return {"optimizer": optimizer, "lr_scheduler": config}


class Writing(pl.Callback):
    """Leaves a trace of every hook in the output folder."""

    def on_save_checkpoint(self, trainer, module, checkpoint):
        """This leaves its trace in the checkpoint. A save for gridctl needs that too, and so must call it."""
        checkpoint["written_at"] = trainer.global_step


def _tracing(hook):
    def write(self, trainer, *args, **kwargs):
        os.makedirs(trainer.default_root_dir, exist_ok=True)
        with open(f"{trainer.default_root_dir}/hooks-{common.RANK}.txt", "a") as hooks:
            print(hook, trainer.global_step, trainer.current_epoch, file=hooks)

    return write


for _hook in vars(pl.Callback):
    if _hook.startswith("on_") and _hook not in vars(Writing):
        setattr(Writing, _hook, _tracing(_hook))


class Keeping(pl.Callback):
    def __init__(self):
        self.kept = Kept()

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.kept.scale_gradients(module)

    def on_train_batch_end(self, trainer, module, *_):
        self.kept.end_step(module)


class BaseFinetuning(pl.callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.backbone)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(module.backbone, optimizer)


class BasePredictionWriter(pl.callbacks.BasePredictionWriter):
    def write_on_batch_end(self, trainer, module, prediction, *_):
        torch.save(prediction, f"predicted-batch-{common.RANK}.pt")

    def write_on_epoch_end(self, trainer, module, predictions, *_):
        torch.save(predictions, f"predicted-{common.RANK}.pt")


class ProgressBar(pl.callbacks.ProgressBar):
    def enable(self):
        pass

    def disable(self):
        pass


class OwnTrainer(pl.Trainer):
    def save_checkpoint(self, filepath, *args, **kwargs):
        if ".gridctl" not in str(filepath):  # a save for gridctl must use the script's own way of saving
            common.note("saves", filepath)
        super().save_checkpoint(filepath, *args, **kwargs)


def make_callback(name, arguments):
    if name == "GradientAccumulationScheduler":
        arguments = {"scheduling": dict(arguments["scheduling"])}
    if name == "LambdaCallback":
        arguments = {"on_train_epoch_end": lambda trainer, _: common.note("epoch", trainer.global_step)}
    if name == "ThroughputMonitor":
        arguments = {"batch_size_fn": lambda batch: 4}
    return (globals().get(name) or getattr(pl.callbacks, name))(**arguments)


def make_trainer(**changes):
    arguments = SETTINGS["arguments"] | changes
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    arguments["devices"] = str(devices) if "devices" in arguments else devices
    if devices < common.RANKS:
        arguments["num_nodes"] = common.RANKS // devices
    if isinstance(arguments.get("logger"), str):
        arguments["logger"] = [pl.loggers.CSVLogger("logs", name) for name in ("first", "second")]
    if "plugins" in arguments:
        arguments["plugins"] = getattr(pl.plugins, arguments["plugins"])()
    callbacks = [make_callback(*item) for item in SETTINGS["callbacks"].items()]
    if is_kept():
        callbacks.append(Keeping())
    if has("writing_callback"):
        callbacks.append(Writing())
    return (OwnTrainer if has("subclass") else pl.Trainer)(callbacks=callbacks, **arguments)


def fit(trainer, model, data, checkpoint=None):
    trainer.fit(model, datamodule=data, ckpt_path=checkpoint, weights_only=False)
    best = getattr(trainer.checkpoint_callback, "best_model_path", None)
    common.note("fitted", [trainer.global_step, trainer.current_epoch, best, trainer.state.status])


def main():
    common.begin(__file__)
    model = Model()
    data = Data() if has("data_module") else None
    if common.IS_EARLIER:
        trainer = make_trainer(max_epochs=1)
        fit(trainer, model, data)
        trainer.save_checkpoint("earlier.ckpt")
        return
    trainer = make_trainer()
    fit(trainer, model, data, "earlier.ckpt" if has("resumes") else None)
    trainer.save_checkpoint("fitted.ckpt")
    if has("trains_again"):
        trainer.fit_loop.max_epochs += 1
        fit(trainer, model, data)
    if has("resumes_itself"):
        trainer = make_trainer(max_epochs=trainer.max_epochs + 1)
        fit(trainer, model, data, "fitted.ckpt")
    if has("second_trainer"):
        trainer = make_trainer(max_epochs=1)
        fit(trainer, model, data)
    if has("tests_and_predicts") or "BasePredictionWriter" in SETTINGS["callbacks"]:
        common.note("tested", trainer.test(model, datamodule=data))
        trainer.predict(model, datamodule=data)
    common.end(model, next((one for one in trainer.callbacks if isinstance(one, Keeping)), Keeping()).kept)


if __name__ == "__main__":
    main()
