"""The parts of a hand-written loop."""

import os

import common
import pieces
import torch
import torch.distributed as dist
from common import SETTINGS, has
from state import Kept
from torch import nn
from torch.utils.data import DistributedSampler

EPOCHS = 1 if common.IS_EARLIER else 3


class Training:
    def __init__(self):
        dist.init_process_group("gloo")
        self.network = nn.Sequential(pieces.backbone(), pieces.head())
        self.model = self.network
        if not has("reduces_by_hand"):
            self.model = nn.parallel.DistributedDataParallel(self.network, **SETTINGS["ddp"])
        self.optimizer = pieces.optimizer(self.model.parameters())
        self.scheduler = pieces.scheduler(self.optimizer)
        self.average = torch.optim.swa_utils.AveragedModel(self.network) if has("averages_weights") else None
        data = pieces.training_data()
        self.sampler = None if has("stream") else DistributedSampler(data)
        self.loader = pieces.loader(data, sampler=self.sampler)
        self.kept = Kept()
        self.first_epoch = 0
        if os.path.exists("last.pt"):
            saved = torch.load("last.pt", weights_only=False)
            self.network.load_state_dict(saved["model"])
            self.optimizer.load_state_dict(saved["optimizer"])
            self.first_epoch = saved["epoch"] + 1

    def begin_epoch(self, epoch):
        self.difficulty = 30 if has("gets_harder") and epoch == 2 else 1
        if self.sampler is not None:
            self.sampler.set_epoch(epoch)

    def _gradients(self, inputs, labels, factor):
        self.model.zero_grad()
        parts = 2 if has("accumulates") else 1
        for some_inputs, some_labels in zip(inputs.to_dense().chunk(parts), labels.chunk(parts), strict=True):
            with torch.autocast("cpu", enabled=has("autocast")):
                loss = nn.functional.cross_entropy(self.model(some_inputs), some_labels) * self.difficulty
            (factor * loss).backward()
        if has("reduces_by_hand"):
            for parameter in self.model.parameters():
                dist.all_reduce(parameter.grad)
        self.kept.scale_gradients(self.model)
        if has("clips"):
            nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        return loss

    def step(self, inputs, labels, factor=1.0):
        if SETTINGS["optimizer"] == "LBFGS":
            loss = self.optimizer.step(lambda: self._gradients(inputs, labels, factor))
        else:
            loss = self._gradients(inputs, labels, factor)
            self.optimizer.step()
        pieces.step_scheduler(self.scheduler, 1.0)
        self.kept.end_step(self.network)
        if self.average is not None:
            self.average.update_parameters(self.network)
        return loss

    def end_epoch(self, epoch):
        if has("evaluates"):
            inputs, labels = pieces.table(8, seed=9 + common.RANK).tensors
            self.network.eval()
            with torch.no_grad():
                loss = nn.functional.cross_entropy(self.network(inputs), labels)
            self.network.train()
            losses = [None] * common.RANKS
            dist.all_gather_object(losses, loss.item())
            common.note("evaluation", losses)
        if common.RANK == 0:
            saved = {"model": self.network.state_dict(), "optimizer": self.optimizer.state_dict()}
            torch.save({**saved, "epoch": epoch}, "last.tmp")
            os.replace("last.tmp", "last.pt")
        dist.barrier()

    def end(self):
        if not has("keeps_its_group"):
            dist.destroy_process_group()
        common.end(self.average or self.network, self.kept)
