"""A Trainer script that changes in ways that no list foresees. usage: changing_trainer.py FOLDER KIND..."""

import sys
import time
from collections import defaultdict
from pathlib import Path

import torch
import transformers

folder, kinds = Path(sys.argv[1]), sys.argv[2:]
transformers.set_seed(0)
config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2)
samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (42, 8))]
output = folder.parent / "dated" / str(time.time_ns()) if "dated" in kinds else folder / "checkpoints"


class Callback(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if "clipping" in kinds and state.global_step == 5:
            args.max_grad_norm = 0.01

    def on_log(self, args, state, control, logs, **kwargs):
        with (folder / f"losses-{args.process_index}.txt").open("a+") as file:
            print(state.global_step, logs.get("loss"), logs.get("tokens"), file=file)


class MetricsTrainer(transformers.Trainer):
    """Keeps its metrics as TRL's trainers do."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self._metrics = {"train": defaultdict(list), "eval": defaultdict(list)}

    def compute_loss(self, model, inputs, *args, **kwargs):
        tokens = self.accelerator.gather_for_metrics(inputs["input_ids"].sum())
        self._metrics["train"]["tokens"].append(tokens.sum().item())
        return super().compute_loss(model, inputs, *args, **kwargs)

    def log(self, logs, *args):
        if self.state.global_step % 5 == 0:
            logs |= {name: sum(values) for name, values in self._metrics["train"].items()}
            self._metrics["train"].clear()
        super().log(logs, *args)


arguments = transformers.TrainingArguments(
    output_dir=str(output),
    use_cpu=True,
    max_steps=70,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    logging_steps=1,
    save_steps=8,
    save_only_model=True,
)
kind = MetricsTrainer if "metrics" in kinds else transformers.Trainer
kind(transformers.GPT2LMHeadModel(config), arguments, train_dataset=samples, callbacks=[Callback()]).train()
