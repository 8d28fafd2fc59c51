"""An unchanged Trainer script that does much. usage: busy_trainer.py FOLDER [stream [dispatch]|unmoved]"""

import itertools
import os
import sys
from collections import deque
from pathlib import Path
from types import SimpleNamespace

import torch
import transformers

folder, kind = Path(sys.argv[1]), sys.argv[2:]
transformers.set_seed(0)
config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2)
samples = [{"input_ids": ids} for ids in torch.randint(64, (78, 8))]  # 13 batches: the last step has one


steps_seen = 0
noise = torch.Generator().manual_seed(1)
shared = SimpleNamespace(history=[], mean=torch.zeros(()))
unmoved = itertools.cycle([1.0, 0.5]) if "unmoved" in sys.argv else None


def decay():
    factor = 1.0

    def next_factor():
        nonlocal factor
        factor *= 0.999
        return factor

    return next_factor


next_factor = decay()


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(samples)


def masking(batch):
    """Draws from the global generator, as the collator for masked language models does."""
    ids = torch.stack([sample["input_ids"] for sample in batch])
    return {"input_ids": ids, "labels": ids.masked_fill(torch.rand(ids.shape) < 0.3, -100)}


class Journal(transformers.TrainerCallback):
    """Writes every event, and steers the learning rate by what it has seen."""

    def __init__(self):
        self.recent, self.evaluations, self.pid = deque(maxlen=3), 0, os.getpid()

    def on_train_begin(self, args, state, control, model, **kwargs):
        model.transformer.wpe.weight.data.mul_(0.5)
        self.file = (folder / f"losses-{args.process_index}.txt").open("w")
        self.write("begin")

    def write(self, *words):
        assert self.pid == os.getpid()
        print(*words, file=self.file, flush=True)

    def on_epoch_begin(self, args, state, control, model, optimizer, **kwargs):
        model.transformer.drop.p *= 0.9
        optimizer.param_groups[0]["eps"] *= 2
        self.write("epoch", state.epoch)

    def on_step_end(self, args, state, control, **kwargs):
        global steps_seen
        steps_seen += 1
        Counting.weight = next_factor()
        if "unmoved" in kind:
            Counting.weight *= next(unmoved)
        self.write("step", state.global_step, state.epoch, steps_seen)

    def on_log(self, args, state, control, logs, **kwargs):
        self.write({key: value for key, value in logs.items() if not key.endswith(("runtime", "second"))})
        self.recent.append(logs.get("loss", 0.0))
        shared.history.append({"loss": logs.get("loss", 0.0)})
        shared.mean.lerp_(torch.tensor(self.recent[-1]), 0.1)

    def on_evaluate(self, args, state, control, optimizer, **kwargs):
        self.evaluations += 1
        optimizer.param_groups[0]["weight_decay"] = sum(self.recent) / 100 / self.evaluations

    def on_train_end(self, args, state, control, **kwargs):
        self.write([entry.get("loss") for entry in state.log_history], state.best_metric, state.total_flos)


class Counting(transformers.Trainer):
    weight = 1.0

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.tokens = 0

    def compute_loss(self, model, inputs, return_outputs=False, **kwargs):
        self.tokens += int((inputs["labels"] >= 0).sum())
        result = super().compute_loss(model, inputs, return_outputs, **kwargs)
        if return_outputs:
            return result
        more = torch.rand((), generator=noise) + shared.mean + len(shared.history)
        return result * (self.weight + 1 / self.tokens + more / 100)


arguments = transformers.TrainingArguments(
    output_dir=str(folder / "checkpoints"),
    use_cpu=True,
    max_steps=70,
    learning_rate=0.01,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    logging_steps=4,
    eval_strategy="epoch",
    save_strategy="epoch",
    save_total_limit=2,
    metric_for_best_model="loss",
    disable_tqdm=True,
    accelerator_config={
        "dispatch_batches": None if "dispatch" in kind else False,
        "use_seedable_sampler": False,
    },
)
trainer = Counting(
    transformers.GPT2LMHeadModel(config),
    arguments,
    masking,
    Stream() if "stream" in kind else samples,
    samples[:12],
    callbacks=[Journal(), transformers.EarlyStoppingCallback(20)],
)
if "stream" in kind:  # as SetFit does
    handler = trainer.callback_handler

    def call_event(event, args, state, control, **more):
        parts = {"model": handler.model, "optimizer": handler.optimizer, "lr_scheduler": handler.lr_scheduler}
        for callback in handler.callbacks:
            control = getattr(callback, event)(args, state, control, **parts, **more) or control
        return control

    handler.call_event = call_event
trainer.train()
