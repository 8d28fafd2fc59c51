"""The demo's job as a transformers.Trainer script, with no changes for gridctl."""

import sys
from typing import Any

import torch.distributed as dist
import transformers
from torch import Tensor, nn

from gridctl.demo import record
from gridctl.demo.model import BATCH, ByteModel


class WithLoss(nn.Module):
    """A wrapper that returns the loss, as Trainer requires."""

    def __init__(self) -> None:
        super().__init__()
        self.model = ByteModel()

    def forward(self, tokens: Tensor) -> dict[str, Tensor]:
        return {"loss": record.compute_loss(self.model, tokens)}


class Record(transformers.TrainerCallback):  # type: ignore[misc]
    """Log each step's loss, and stop training at the step that the stop file names."""

    def on_log(self, _args: Any, state: Any, control: Any, logs: dict[str, float], **_: Any) -> None:
        if "loss" in logs:
            control.should_training_stop = record.step_done(state.global_step - 1, logs["loss"])


def main() -> None:
    """Train until the step that the stop file names."""
    dataset = [{"tokens": tokens} for tokens in record.samples()]
    arguments = transformers.TrainingArguments(
        output_dir=sys.argv[1],
        use_cpu=True,
        max_steps=100_000,
        per_device_train_batch_size=BATCH,
        learning_rate=1e-3,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(WithLoss(), arguments, train_dataset=dataset, callbacks=[Record()])
    trainer.train()
    record.write_digests(trainer.model, trainer.optimizer)


if __name__ == "__main__":
    main()
    # Otherwise a thread of gloo may free a tensor while Python ends, and torch then aborts.
    # The model must be gone by now: if it outlives the group, torch may wait for that thread for ever.
    dist.destroy_process_group()
