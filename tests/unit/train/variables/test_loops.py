"""Real scripts move to a new process, which then trains as the old one would, or says what has not moved."""

from pathlib import Path

import pytest

from support.generated_scripts import generate
from support.marks import in_rotation
from support.moves import move

PRELUDE = """\
import argparse, contextlib, itertools, json, logging, math, os, random, sys, time
import numpy as np
import torch
import torch.distributed as dist
from gridagent.train import Session

class Loader:
    def __init__(self):
        self.at, self.sampler = 0, torch.utils.data.DistributedSampler(range(5))
    def __iter__(self):
        while self.at < 5:
            self.at += 1
            yield torch.ones(2) * self.at
        self.at = 0
    def state_dict(self):
        return {"at": self.at}
    def load_state_dict(self, state):
        self.at = state["at"]

def train(batch):
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss

@torch.no_grad()
def evaluate():
    loss = model(torch.ones(2)).sum()
    dist.all_reduce(loss)
    return loss.item()

def tqdm_or_not(batches):
    return batches

args = argparse.Namespace(steps=20, accumulation=2, limit=None)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader, totals = Loader(), {"samples": 0, "epoch": 0}
session = Session(model=model, optimizer=optimizer, loader=loader, totals=totals)
"""
_LOOPS = (Path(__file__).parent / "loops.txt").read_text().split("\n## ")[1:]
LOOPS = {
    heading[0]: (heading[2], body)
    for first, _, body in (loop.partition("\n") for loop in _LOOPS)
    if (heading := first.partition(" | "))
}


@pytest.mark.costly
@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_moves_or_says_what_does_not(tmp_path, name):
    expected, loop = LOOPS[name]
    found = move(tmp_path, PRELUDE + loop)
    if expected:
        assert expected in found.doubts
    else:
        assert (found.doubts, found.after) == ("", found.undisturbed)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [*range(8), *in_rotation(*range(8, 500))])
def test_a_generated_script_moves_identically_unless_its_state_is_named(tmp_path, seed):
    script = generate(seed)
    found = move(tmp_path, script.text, step=8 + seed % 9)
    if found.doubts:
        assert script.has_hidden_state, found.doubts
    else:
        assert found.after == found.undisturbed, script.text
