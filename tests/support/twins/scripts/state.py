"""State that no framework saves: an average of the weights, a counter, a schedule and a reader of files."""

import common
import torch
from common import has

_BUFFERED = 12


class Reader:
    """Reads one file after another through a buffer, as the loaders of a pre-training do."""

    def __init__(self):
        self.part = 0
        self.file = open("weights-0.txt")  # noqa: SIM115
        self.buffer = []

    def take(self):
        while len(self.buffer) < _BUFFERED:
            if line := self.file.readline():
                self.buffer.append(float(line))
            else:
                self.part = (self.part + 1) % common.JOB["data_files"]
                self.file.close()
                self.file = open(f"weights-{self.part}.txt")  # noqa: SIM115
        return self.buffer.pop(0)


def next_factor(factor):
    """Each value follows from the last, so one that was lost never comes back."""
    return 0.99 * factor if has("schedules_a_factor") else factor


class Kept:
    """What a callback keeps from step to step. All of it shows in the job's final file."""

    def __init__(self):
        self.average = {}
        self.steps = 0
        self.factor = 1.0
        self.reader = Reader() if has("reads_files") else None

    def scale_gradients(self, model):
        factor = self.factor * (self.reader.take() if self.reader else 1.0)
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(factor)

    @torch.no_grad()
    def end_step(self, model):
        self.factor = next_factor(self.factor)
        if has("counts_steps"):
            self.steps += 1
        for name, parameter in model.named_parameters() if has("keeps_an_average") else ():
            if name not in self.average:
                self.average[name] = parameter.detach().clone()
            self.average[name].lerp_(parameter.to(self.average[name].dtype), 0.05)

    def result(self):
        return {"average": self.average, "steps": self.steps, "factor": self.factor}


def is_kept():
    return any(map(has, ("keeps_an_average", "counts_steps", "schedules_a_factor", "reads_files")))
