"""A Trainer script with torchao's 8-bit optimizer. usage: quantised_trainer.py OUT STOP"""

import json
import sys
from pathlib import Path

import torch
import transformers
from torch import nn

from gridctl.demo.train_trainer import Record


class Model(nn.Module):
    """torchao quantises the state of 4,096 elements or more, and compiles its update for each shape."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64, bias=False), nn.Tanh(), nn.Linear(64, 64, bias=False))

    def forward(self, rows):
        return {"loss": nn.functional.mse_loss(self.layers(rows), rows.sin())}


torch.manual_seed(7)
arguments = transformers.TrainingArguments(
    output_dir=sys.argv[1],
    use_cpu=True,
    optim="adamw_torch_8bit",
    max_steps=100_000,
    learning_rate=1e-3,
    logging_steps=1,
    save_strategy="no",
    disable_tqdm=True,
)
dataset = [{"rows": row} for row in torch.randn(1600, 64)]
trainer = transformers.Trainer(Model(), arguments, train_dataset=dataset, callbacks=[Record()])
trainer.train()
trainer.save_model()
final = [state["exp_avg"].codes.tolist() for state in trainer.optimizer.state.values()]
Path(sys.argv[1], f"digests-{arguments.process_index}.json").write_text(json.dumps(final))
