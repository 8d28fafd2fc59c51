"""The job of fingerprints.py: a GPT-2 under Trainer, with so many megabytes of state."""

import functools
import os
import sys
import time

import torch
import transformers

from gridagent.train import CONTEXT
from gridagent.train.checkpoint.loading import LoadedState
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.state.checks import StateChecks

LAYERS, BYTES_PER_PARAMETER = 12, 12


def timed(owner, name):
    """Times are printed: a load would restore a variable, and a warm-up writes no file."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def call(*args, **kwargs):
        began_s = time.perf_counter()
        result = method(*args, **kwargs)
        os.write(2, f"timed {name} {time.perf_counter() - began_s:.6f}\n".encode())
        return result

    setattr(owner, name, call)


class Announce(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if CONTEXT.session.is_owner and CONTEXT.session.saver.status:
            print("it trains", flush=True)


for method in ("take", "after_load", "after_start_hooks"):
    timed(StateChecks, method)
for method in ("save_now", "wait_until_stored"):
    timed(CheckpointSaver, method)
timed(LoadedState, "__init__")  # the command `load` as a whole also waits for the warm-up

width = int((int(sys.argv[1]) * 1e6 / BYTES_PER_PARAMETER / LAYERS / 12) ** 0.5) // 4 * 4
transformers.set_seed(0)
config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=width, n_layer=LAYERS, n_head=4)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (4000, 8))]
arguments = transformers.TrainingArguments(
    "out", use_cpu=True, per_device_train_batch_size=1, save_strategy="no", disable_tqdm=True, report_to=[]
)
model = transformers.GPT2LMHeadModel(config)
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Announce()]).train()
