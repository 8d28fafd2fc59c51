"""What all systems of quorum_steps.py train: the same model, batches, learning rates and step times.

Four replicas that computed on two cores would speed up whenever one of them waits, which accelerators do not.
So the model is small, and its forward pass is padded with sleep to the replica's step time.
"""

import json
import os
import signal
import time
from pathlib import Path

import torch
from torch import Tensor, nn

from gridctl.demo.model import VOCABULARY, Text

CONTEXT = 8
HELD_OUT_SAMPLES = 20_000
PEAK_RATE = 0.01
WARM_UP_SHARE = 0.05


class Training:
    """One replica's part. FOLDER/terms.json has the seed, the batches to train and the step times."""

    def __init__(self, folder: Path, replica: int) -> None:
        terms = json.loads((folder / "terms.json").read_text())
        self.folder, self.replica, self.samples = folder, replica, terms["samples"]
        self.seed, self.batches, self.step_s = terms["seed"], terms["batches"], terms["steps_s"][replica]
        torch.manual_seed(self.seed)
        self.model = nn.Sequential(
            nn.Embedding(VOCABULARY, 16),
            nn.Flatten(),
            nn.Linear(16 * CONTEXT, terms["width"]),
            nn.GELU(),
            nn.Linear(terms["width"], VOCABULARY),
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=PEAK_RATE, fused=True)
        text = Text(0).data
        self._held_out, self._text = text.tensor_split([len(text) // 10])

    def backward(self, model: nn.Module, step: int) -> Tensor:
        """Compute this replica's gradient through `model`, the system's wrapper. Return the loss."""
        until_s = time.monotonic() + self.step_s
        loss = _loss(model, self._text, self.samples, (self.seed * 100_000 + step) * 10 + self.replica)
        if (self.folder / f"kill-{os.getpid()}").exists():
            time.sleep(self.step_s / 2)  # after a death between steps, synchronous recovery asks a person
            signal.raise_signal(signal.SIGKILL)
        time.sleep(max(0.0, until_s - time.monotonic()))
        loss.backward()
        return loss

    def set_rate(self, entered: int) -> None:
        """The schedule follows the batches that entered the model, so it is the same for any step size."""
        share = (entered + 1) / self.batches
        self.optimizer.param_groups[0]["lr"] = PEAK_RATE * max(0.0, min(share / WARM_UP_SHARE, 1 - share))

    def log(self, step: int, entered: int) -> None:
        """Note that `entered` batches are in the model after `step`."""
        with (self.folder / f"steps-{self.replica}.txt").open("a") as file:
            print(step, entered, time.time(), os.getpid(), file=file)

    def validate(self) -> None:
        with torch.no_grad():
            loss = _loss(self.model, self._held_out, HELD_OUT_SAMPLES, 0)
        (self.folder / f"loss-{self.replica}.txt").write_text(f"{float(loss)}\n")


def _loss(model: nn.Module, text: Tensor, samples: int, seed: int) -> Tensor:
    starts = torch.randint(len(text) - CONTEXT, (samples, 1), generator=torch.Generator().manual_seed(seed))
    windows = text[starts + torch.arange(CONTEXT + 1)].long()
    return nn.functional.cross_entropy(model(windows[:, :-1]), windows[:, -1])
