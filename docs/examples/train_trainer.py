"""Fine-tune a language model with transformers.Trainer. It has no gridctl-specific code.

usage: gridagent exec --framework -- python train_trainer.py FOLDER [MODEL]

MODEL is a name such as distilbert/distilgpt2; without one a tiny GPT-2 is trained from scratch.
"""

import argparse
import json
import sys
from pathlib import Path

import torch
import transformers

folder, name = Path(sys.argv[1]), sys.argv[2:]
transformers.set_seed(0)
text = Path(argparse.__file__).read_text()
if name:
    model = transformers.AutoModelForCausalLM.from_pretrained(name[0])
    tokens = transformers.AutoTokenizer.from_pretrained(name[0])(text[:20_000], verbose=False).input_ids
else:
    config = transformers.GPT2Config(vocab_size=256, n_positions=16, n_embd=16, n_layer=1, n_head=2)
    model, tokens = transformers.GPT2LMHeadModel(config), list(text.encode())
samples = [{"input_ids": ids, "labels": ids} for ids in torch.tensor(tokens[: 16 * 96]).view(-1, 16)]


class WriteLogs(transformers.TrainerCallback):
    def on_log(self, args, state, control, logs, **kwargs):
        losses = {key: value for key, value in logs.items() if "loss" in key or key == "grad_norm"}
        with (folder / f"losses-{args.process_index}.txt").open("a") as file:
            print(state.global_step, json.dumps(losses), file=file)


arguments = transformers.TrainingArguments(
    output_dir=str(folder / "checkpoints"),
    use_cpu=not torch.cuda.is_available(),
    max_steps=119 if name else 70,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    logging_steps=1,
    eval_strategy="steps",
    eval_steps=10,
    save_steps=35,
    save_only_model=True,
)
trainer = transformers.Trainer(
    model, arguments, train_dataset=samples[:84], eval_dataset=samples[84:], callbacks=[WriteLogs()]
)
trainer.train()
