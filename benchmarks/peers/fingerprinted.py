"""The job of fingerprints.py: a GPT-2 under Trainer, with so many megabytes of state."""

import functools
import json
import sys
import time

import torch
import transformers

from gridagent.train import CONTEXT
from gridagent.train.checkpoint.resuming import Resuming
from gridagent.train.checkpoint.saving import Saver
from gridagent.train.state.checks import StateChecks

LAYERS, BYTES_PER_PARAMETER = 12, 12
spent_s = {}


def timed(owner, name, then=lambda: None):
    method = getattr(owner, name)

    @functools.wraps(method)
    def call(*args, **kwargs):
        began_s = time.perf_counter()
        result = method(*args, **kwargs)
        spent_s[name] = spent_s.get(name, 0.0) + time.perf_counter() - began_s
        then()
        return result

    setattr(owner, name, call)


def note(kind, wholes, checks):
    whole_s, check_s = (sum(spent_s.pop(name, 0.0) for name in names) for names in (wholes, checks))
    with open("times.jsonl", "a") as file:
        print(json.dumps({"kind": kind, "whole_s": whole_s, "check_s": check_s}), file=file)


class Announce(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        spent_s.pop("take", None)  # of a routine checkpoint
        if CONTEXT.session.is_owner and CONTEXT.session.saver.status:
            print("it trains", flush=True)


for method in ("take", "after_load", "after_start_hooks"):
    timed(StateChecks, method)
timed(Saver, "save_now")
timed(Saver, "wait_until_stored", lambda: note("save", ("save_now", "wait_until_stored"), ("take",)))
timed(Resuming, "load")
timed(Resuming, "resume", lambda: note("load", ("load", "resume"), ("after_load", "after_start_hooks")))

width = int((int(sys.argv[1]) * 1e6 / BYTES_PER_PARAMETER / LAYERS / 12) ** 0.5) // 4 * 4
transformers.set_seed(0)
config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=width, n_layer=LAYERS, n_head=4)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (4000, 8))]
arguments = transformers.TrainingArguments(
    "out", use_cpu=True, per_device_train_batch_size=1, save_strategy="no", disable_tqdm=True, report_to=[]
)
model = transformers.GPT2LMHeadModel(config)
transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Announce()]).train()
