"""Shared code of the demo's framework scripts: their data, and the log of losses and final state.

It does not use gridagent, so the proof does not depend on the code under test.
"""

import hashlib
import json
import os
import random
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from torch import Tensor, nn

from gridctl.demo.model import CONTEXT, VOCABULARY, Text, stop_step

#: An epoch is only a few steps, so that the rank moves in a later epoch than the spare starts in.
SAMPLES = 48


def samples() -> list[Tensor]:
    """Seed all random states, and return windows of the text."""
    torch.manual_seed(7)
    random.seed(7)
    numpy.random.seed(7)
    return list(Text(7).data[: SAMPLES * (CONTEXT + 1)].view(SAMPLES, -1).long())


def compute_loss(model: nn.Module, batch: Tensor) -> Tensor:
    """Return the loss of predicting each next byte."""
    logits = model(batch[:, :-1])
    return nn.functional.cross_entropy(logits.reshape(-1, VOCABULARY), batch[:, 1:].reshape(-1))


def step_done(step: int, loss: float) -> bool:
    """Log a step's loss and return whether it was the last. The script's arguments are FOLDER STOP."""
    with Path(sys.argv[1], f"rank-{dist.get_rank()}.jsonl").open("a+") as log:
        print(json.dumps([step, loss.hex(), time.time(), os.getpid()]), file=log)
    return step + 1 >= stop_step(Path(sys.argv[2]))


def write_digests(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Write digests of the final state."""
    moments = (value for state in optimizer.state.values() for _, value in sorted(state.items()))
    digests = {
        "parameters": _digest(model.parameters()),
        "optimizer": _digest(moments),
        "buffers": _digest(model.buffers()),
        "rng": _digest([torch.get_rng_state()]),
    }
    Path(sys.argv[1], f"digests-{dist.get_rank()}.json").write_text(json.dumps(digests))


def _digest(tensors: Iterable[Tensor]) -> str:
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(tensor.detach().numpy().tobytes())
    return digest.hexdigest()
