"""A tiny Llama under Trainer on the simulated GPU. It writes how often the host has waited in each step.

usage: counted_waits.py FOLDER
"""

import runpy
import sys
from pathlib import Path

import torch
import transformers.trainer

folder = Path(sys.argv[1])


def llama(_):
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **sizes))


class CountWaits(transformers.TrainerCallback):
    before = 0

    def on_step_begin(self, args, state, control, **kwargs):
        now = torch.sim.native.host_waits()
        with (folder / f"waits-{args.process_index}.log").open("a+") as file:
            print(now - self.before, file=file)
        self.before = now


transformers.GPT2LMHeadModel = llama
transformers.trainer.DEFAULT_CALLBACKS.append(CountWaits)
sys.argv.append("trainer")
runpy.run_path(str(Path(__file__).with_name("gpu_examples.py")), run_name="__main__")
