"""A job of short epochs whose callback adds a row in each hook. usage: logs_hooks.py OUT STOP FRAMEWORK"""

import functools
import os
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from gridctl.demo import record
from gridctl.demo.model import BATCH

samples = record.samples()[: 6 * BATCH]


def add_row(hook, step):
    with open(f"out/hooks-{os.environ['RANK']}.txt", "a") as file:
        print(hook, step, file=file)


def with_trainer():
    import transformers

    from gridctl.demo.train_trainer import Record, WithLoss

    def note(_self, _arguments, state, _control, hook, **_):
        add_row(hook, state.global_step)

    names = "train_begin epoch_begin step_begin optimizer_step step_end log epoch_end train_end".split()
    hooks = {f"on_{name}": functools.partialmethod(note, hook=name) for name in names}
    callbacks = [Record(), type("Rows", (transformers.TrainerCallback,), hooks)()]
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        max_steps=100_000,
        per_device_train_batch_size=BATCH,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    dataset = [{"tokens": tokens} for tokens in samples]
    transformers.Trainer(WithLoss(), arguments, train_dataset=dataset, callbacks=callbacks).train()


def with_lightning():
    import lightning

    from gridctl.demo.train_lightning import Module, Record

    def note(_self, trainer, *_, hook):
        add_row(hook, trainer.global_step)

    names = "start epoch_start batch_start batch_end epoch_end end".split()
    hooks = {f"on_train_{name}": functools.partialmethod(note, hook=name) for name in names}
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=2,
        max_epochs=-1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[Record(), type("Rows", (lightning.Callback,), hooks)()],
    )
    trainer.fit(Module(), DataLoader(samples, BATCH))


torch.manual_seed(0)
{"trainer": with_trainer, "lightning": with_lightning}[sys.argv[3]]()
dist.destroy_process_group()
