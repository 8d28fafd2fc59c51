"""A Trainer script that knows nothing of gridctl, for `kills.py`.

usage: killed_trainer.py LAYERS WIDTH [SAVE_STEPS]

With SAVE_STEPS it saves so often, and resumes from its newest complete checkpoint. A sleep fills each step up
to 0.1 s, or to 0.05 s a layer. Each rank logs its steps, and rank 0 how long its saves take.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import transformers

layers = int(sys.argv[1])
width = int(sys.argv[2])
save_steps = int(sys.argv[3]) if sys.argv[3:] else 0
step_s = max(0.1, 0.05 * layers)
rank = os.environ["RANK"]


class Log(transformers.TrainerCallback):
    began_s = ended_s = 0.0

    def on_step_begin(self, *_, **__):
        self.began_s = time.monotonic()

    def on_optimizer_step(self, *_, **__):
        time.sleep(max(0.0, self.began_s + step_s - time.monotonic()))

    def on_step_end(self, _arguments, state, _control, **_):
        with open(f"out/rank-{rank}.jsonl", "a+") as file:
            print(json.dumps([state.global_step, "", time.time(), os.getpid()]), file=file)
        self.ended_s = time.monotonic()

    def on_save(self, *_, **__):
        with open(f"out/saves-{rank}.txt", "a+") as file:
            print(time.monotonic() - self.ended_s, file=file)


transformers.set_seed(0)
config = transformers.GPT2Config(vocab_size=256, n_positions=16, n_embd=width, n_layer=layers, n_head=2)
tokens = torch.randint(256, (4096, 16))
arguments = transformers.TrainingArguments(
    "model",
    use_cpu=True,
    ddp_backend="gloo",
    max_steps=10**6,
    per_device_train_batch_size=2,
    save_strategy="steps" if save_steps else "no",
    save_steps=save_steps or 500,
    save_total_limit=2,
    disable_tqdm=True,
    report_to=[],
)
samples = [{"input_ids": ids, "labels": ids} for ids in tokens]
model = transformers.GPT2LMHeadModel(config)
trainer = transformers.Trainer(model, arguments, train_dataset=samples, callbacks=[Log()])
complete = [file.parent for file in Path("model").glob("checkpoint-*/trainer_state.json")]
newest = max(complete, key=lambda folder: int(folder.name.partition("-")[2]), default=None)
trainer.train(resume_from_checkpoint=newest and str(newest))
