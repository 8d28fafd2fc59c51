"""A Trainer script whose start-up is right only the first time, and whose best model is an early one.

With `refuses`, it wants a new output folder; otherwise it clears that. Rank 1 kills itself once at the step
in the file `kill`. Both ranks pass a number through a file, which must be of this start.
With `lucky`, the evaluation just before that kill is the best, but only the first time; rank 0 dies instead
with `first`. Each save then also removes a file of the save before.
"""

import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import Trainer, TrainerCallback, TrainingArguments

RANK = int(os.environ["RANK"])
VICTIM = 0 if "first" in sys.argv else 1


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
        return {"loss": (self.weight - labels).square().mean()}


def is_killed_after(step):
    return Path("kill").exists() and step == int(Path("kill").read_text())


class Script(TrainerCallback):
    average = None

    def on_train_begin(self, *_, **__):
        self.file = open(f"hook{RANK}", "w")  # noqa: SIM115 - as scripts do
        print("head", file=self.file, flush=True)

    def on_evaluate(self, args, state, control, metrics, **_):
        if "lucky" in sys.argv and is_killed_after(state.global_step):
            metrics["eval_loss"] = -1.0

    def on_step_begin(self, args, state, control, **_):
        if RANK == VICTIM and is_killed_after(state.global_step):
            Path("kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args, state, control, **_):
        with open(f"out/rank-{RANK}.jsonl", "a+") as steps:
            print(json.dumps([state.global_step, "", time.time(), os.getpid()]), file=steps)
        control.should_training_stop = Path("stop").exists() and state.global_step >= int(
            Path("stop").read_text()
        )

    def on_save(self, args, state, control, **_):
        print(state.global_step, file=log, flush=True)
        if "lucky" in sys.argv and RANK == 0:
            Path(f"average-{state.global_step}").touch()
            if self.average:
                os.remove(self.average)
            self.average = f"average-{state.global_step}"


if "refuses" in sys.argv:
    if RANK == 0 and os.path.exists("model"):
        sys.exit("the output folder exists")
    if RANK == 0:
        os.makedirs("model")
    assert not any(Path("model").glob("checkpoint-*"))
elif RANK == 0 and "runs-rm" in sys.argv:
    os.system("rm -rf model saves.log")
elif RANK == 0:
    shutil.rmtree("model", ignore_errors=True)
log = open("saves.log" if RANK == 0 else os.devnull, "w")  # noqa: SIM115 - as scripts do
if RANK == 0:
    Path("port").write_text(os.environ["MASTER_PORT"])
arguments = TrainingArguments(
    "model",
    max_steps=4000,
    learning_rate=0.01,
    lr_scheduler_type="constant",
    eval_strategy="steps",
    eval_steps=20,
    save_steps=20,
    save_total_limit=2,
    load_best_model_at_end=True,
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
    disable_tqdm=True,
)
dist.barrier()
if "continues" in sys.argv:
    assert Path("port").read_text() == os.environ["MASTER_PORT"]
data = {"train_dataset": [{"labels": 5.0}] * 640, "eval_dataset": [{"labels": 0.2}] * 16}
trainer = Trainer(Model(), arguments, callbacks=[Script()], **data)
trainer.train()
if RANK == 0:
    Path("result").write_text(str(round(trainer.model.weight.item(), 1)))
dist.destroy_process_group()
