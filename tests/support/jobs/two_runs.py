"""Scripts that train more than once. usage: two_runs.py FOLDER trainer|lightning|folds [same]

The first run has 14 steps. What follows reads its results and files, and keeps its model as a teacher.
With `same`, one trainer does both runs. `folds` skips those whose score is on disk.
"""

import copy
import gc
import os
import sys
import weakref
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

folder, framework, is_same = Path(sys.argv[1]), sys.argv[2], "same" in sys.argv
rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
torch.manual_seed(0)
inputs = torch.randn(7 * 4 * world, 8)
teachers = []


def log(name, *words):
    with (folder / f"{name}-{rank}.txt").open("a+") as file:
        print(*words, file=file)


class Student(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            nn.Linear(8, 160), nn.Dropout(0.1), nn.Linear(160, 160), nn.Linear(160, 1)
        )

    def forward(self, x, labels=None):
        wanted = teachers[0].layers(x).detach() + 1 if teachers else x.sum(1, keepdim=True)
        return {"loss": (self.layers(x) - wanted).square().mean()}


def with_trainer():
    import transformers
    from safetensors.torch import load_file

    class WriteLosses(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **kwargs):
            if "loss" in logs:
                log("losses", state.global_step, logs["loss"], logs["grad_norm"])

    def make(model, name, steps):
        arguments = transformers.TrainingArguments(
            str(folder / name),
            use_cpu=True,
            max_steps=steps,
            learning_rate=1e-3,
            per_device_train_batch_size=4,
            logging_steps=1,
            eval_strategy="epoch",
            save_strategy="epoch",
            save_only_model=True,
            metric_for_best_model="loss",
        )
        samples = [{"x": x, "labels": 0.0} for x in inputs]
        return transformers.Trainer(
            model, arguments, train_dataset=samples, eval_dataset=samples[:12], callbacks=[WriteLosses()]
        )

    for fold, steps in enumerate((7, 7, 70) if framework == "folds" else ()):
        if not (score := folder / f"score-{fold}-{rank}.txt").exists():
            trainer = make(Student(), f"fold-{fold}", steps)
            score.write_text(f"{trainer.train().training_loss}\n")
    if framework == "folds":
        return
    trainer = make(Student(), "first", 14)
    result = trainer.train()
    best = Path(trainer.state.best_model_checkpoint)
    trainer.save_model(str(folder / "teacher"))
    trainer.save_state()
    log("results", result.global_step, result.training_loss, best.name, trainer.evaluate()["eval_loss"])
    teachers.append(copy.deepcopy(trainer.model).eval().requires_grad_(False))
    first = weakref.ref(trainer.model)
    if is_same:
        trainer.args.max_steps = 70
    else:
        trainer = make(Student(), "second", 70)
        trainer.model.load_state_dict(load_file(best / "model.safetensors"))
    trainer.train()
    gc.collect()
    saved = (
        load_file(folder / "teacher/model.safetensors") if (folder / "first/checkpoint-7").exists() else {}
    )
    log("results", first() is None, [float(tensor.sum()) for tensor in saved.values()])


def with_lightning():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.student = Student()

        def training_step(self, batch, index):
            loss = self.student(batch[0])["loss"]
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
            return loss

        def on_train_batch_end(self, outputs, batch, index):
            log("losses", self.current_epoch, index, outputs["loss"].item().hex())

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    def make(name, epochs):
        best = ModelCheckpoint(folder / name, monitor="loss")
        return lightning.Trainer(
            strategy="ddp", devices=1, num_nodes=world, max_epochs=epochs, logger=False, callbacks=[best]
        )

    loader = DataLoader(TensorDataset(inputs), 4, shuffle=True)
    trainer, module = make("first", 2), Module()
    trainer.fit(module, loader)
    best = Path(trainer.checkpoint_callback.best_model_path)
    trainer.save_checkpoint(folder / "teacher.ckpt")
    log("results", trainer.global_step, best.name, float(trainer.callback_metrics["loss"]))
    teachers.append(copy.deepcopy(module.student).eval().requires_grad_(False))
    first = weakref.ref(module)
    if is_same:
        trainer.fit_loop.max_epochs = 12
    else:
        trainer, module = make("second", 10), Module.load_from_checkpoint(best)
    trainer.fit(module, loader)
    gc.collect()
    saved = torch.load(folder / "teacher.ckpt")["state_dict"] if best.is_relative_to(folder) else {}
    log("results", first() is None, [float(tensor.sum()) for tensor in saved.values()])


with_lightning() if framework == "lightning" else with_trainer()
