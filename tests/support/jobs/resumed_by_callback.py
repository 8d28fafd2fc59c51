"""Train with the callback of the level `checkpoint`, die, resume, and compare with an undisturbed run.

usage: resumed_by_callback.py trainer|lightning, in an empty folder. It prints each case that differs.
"""

import importlib
import os
import random
import shutil
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

from gridagent.inject.constants import FRAMEWORK_SAVES, SAVE_EVERY, SAVES_FOLDER
from gridagent.inject.framework_saves import saving

STEPS, SAMPLES = 14, 10


class Killed(BaseException):
    pass


class Rows(Dataset):
    def __init__(self, is_augmented: bool = False) -> None:
        self.is_augmented = is_augmented

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        noise = torch.rand(4) + random.random() if self.is_augmented else 0
        return {"inputs": torch.full([4], index / SAMPLES) + noise}


class Stream(IterableDataset):
    def __iter__(self):
        return (Rows()[index % 7] for index in range(200))


class Model(nn.Module):
    def __init__(self, dies_at: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        random.seed(0)
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 4))
        self.dies_at = dies_at
        self.step = lambda: 0
        self.steps_run: list[int] = []

    def forward(self, inputs: torch.Tensor, return_loss: bool = True) -> dict[str, torch.Tensor]:
        if self.training:
            self.steps_run.append(self.step())
            if self.step() == self.dies_at:
                raise Killed
        return {"loss": nn.functional.mse_loss(self.layers(inputs), inputs.sin())}


def with_trainer(model: Model, case: str) -> None:
    import transformers

    class Notes(transformers.TrainerCallback):
        def on_log(self, args, state, control, **_) -> None:
            Path(args.output_dir, f"logged-{state.global_step}").touch()

        def on_save(self, args, state, control, **_) -> None:
            Path(args.output_dir, f"saved-{state.global_step}").touch()

    more = {
        "accumulation": {"gradient_accumulation_steps": 2},
        "rotation": {"save_strategy": "steps", "save_steps": 4, "save_total_limit": 1},
        "best": {"save_strategy": "epoch", "eval_strategy": "epoch", "load_best_model_at_end": True},
    }.get(case, {})
    options = {"save_strategy": "no", "logging_steps": 2, "disable_tqdm": True, "report_to": [], **more}
    arguments = transformers.TrainingArguments(
        "out", max_steps=STEPS, per_device_train_batch_size=2, use_cpu=True, **options
    )
    data = Stream() if case == "stream" else Rows()
    trainer = transformers.Trainer(
        model, arguments, train_dataset=data, eval_dataset=Rows(), callbacks=[Notes()]
    )
    trainer.remove_callback(transformers.PrinterCallback)
    model.step = lambda: trainer.state.global_step
    trainer.train()


def with_lightning(model: Model, case: str) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch, batch_idx):
            return model(**batch)["loss"]

        def validation_step(self, batch, batch_idx):
            self.log("checked", model(**batch)["loss"] + torch.rand([]))

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.01)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    loader = DataLoader(Rows(is_augmented=True), 2, shuffle=True, num_workers=1 if case == "workers" else 0)
    if case == "stream":
        loader = DataLoader(Stream(), 2)
    if case == "generator":
        loader = DataLoader(Rows(), 2, shuffle=True, generator=torch.Generator().manual_seed(3))
    if case == "stateful":
        loader = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader(Rows(), 2)
    trainer = lightning.Trainer(
        default_root_dir="out",
        max_steps=STEPS,
        accumulate_grad_batches=2 if case == "accumulation" else 1,
        val_check_interval=2 if case == "validation" else None,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model.step = lambda: trainer.global_step
    trainer.fit(Module(), loader, DataLoader(Rows(), 5) if case in ("validation", "epochs") else None)


CASES = {
    "trainer": ("plain", "accumulation", "rotation", "best", "stream"),
    "lightning": (
        "plain",
        "accumulation",
        "validation",
        "epochs",
        "workers",
        "generator",
        "stream",
        "stateful",
    ),
}


def outcome(train, case: str, save_steps: str, dies_at: int) -> tuple[list, list[str], int]:
    """Return the final weights, the script's files, and the step at which its last process began."""
    for folder in ("out", "saves"):
        shutil.rmtree(folder, ignore_errors=True)
        os.mkdir(folder)
    os.environ.update({SAVES_FOLDER: os.path.abspath("saves"), SAVE_EVERY: save_steps})
    for model in (Model(dies_at), None):
        saving.forget_runs()
        try:
            train(model := model or Model(-1), case)
            break
        except Killed:
            pass
    weights = [parameter.tolist() for parameter in model.parameters()]
    return weights, sorted(map(str, Path("out").rglob("*"))), model.steps_run[0]


def main(framework: str) -> None:
    os.environ[FRAMEWORK_SAVES] = "1"
    module = importlib.import_module(
        "transformers.trainer" if framework == "trainer" else "lightning.pytorch"
    )
    importlib.import_module(f"gridagent.inject.framework_saves.{framework}").install(module)
    train = with_trainer if framework == "trainer" else with_lightning
    for case in CASES[framework]:
        weights, files, _ = outcome(train, case, "off", -1)
        for save_steps in (3, 4, 5, 6, 9, 10):
            found = outcome(train, case, str(save_steps), save_steps + 2)
            if found[:2] != (weights, files) or found[2] < save_steps:
                print(
                    f"DIFFERS: {case}, {save_steps}: {found[0] == weights}, {found[1] == files}, {found[2]}"
                )
    print("compared")


if __name__ == "__main__":
    main(sys.argv[1])
