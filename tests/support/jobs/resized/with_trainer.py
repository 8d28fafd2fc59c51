"""A Trainer script that knows nothing of gridctl. With `adapts`, its accumulation follows its size."""

import os
import sys

import common
import torch
import transformers


class Logging(transformers.Trainer):
    def compute_loss(self, model, inputs, **options):
        loss = super().compute_loss(model, inputs, **options)
        common.log(self.state.global_step, inputs, loss, self.optimizer)
        return loss


class Stop(transformers.TrainerCallback):
    def on_step_end(self, _arguments, state, control, **_):
        control.should_training_stop = common.is_done(state.global_step)


arguments = transformers.TrainingArguments(
    output_dir="out",
    use_cpu=not common.uses_deepspeed(),
    deepspeed=common.deepspeed_config_for_accelerate() if common.uses_deepspeed() else None,
    optim="adamw_torch",
    gradient_accumulation_steps=4 // int(os.environ["WORLD_SIZE"]) if "adapts" in sys.argv else 1,
    num_train_epochs=200,
    per_device_train_batch_size=common.BATCH,
    learning_rate=1e-2,
    warmup_steps=20,
    save_steps=3,  # it never loads these, so gridctl must not count on them
    save_total_limit=1,
    disable_tqdm=True,
    report_to=[],
)
Logging(common.Model(), arguments, train_dataset=common.samples(), callbacks=[Stop()]).train()
torch.distributed.destroy_process_group()  # else gloo's threads may abort the process as it exits
