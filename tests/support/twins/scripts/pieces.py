"""A small model, its data and its optimizer, for the scripts that bring their own."""

import common
import torch
from common import SETTINGS, has
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

FEATURES = 64


def backbone():
    norm = nn.BatchNorm1d(FEATURES) if SETTINGS["batch_norm"] else nn.LayerNorm(FEATURES)
    return nn.Sequential(nn.Linear(FEATURES, FEATURES), norm, nn.ReLU(), nn.Dropout(0.1))


def head():
    return nn.Linear(FEATURES, 4)


def table(count, seed):
    inputs = torch.randn(count, FEATURES, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs[:, :4].argmax(1))


class Stream(IterableDataset):
    def __iter__(self):
        rows = table(2 * common.SAMPLES // common.RANKS, seed=common.RANK)
        for inputs, label in rows:
            yield inputs + 0.01 * torch.randn(FEATURES), label


def training_data():
    return Stream() if has("stream") else table(2 * common.SAMPLES, seed=0)


def collate(samples):
    inputs, labels = default_collate(samples)
    inputs = inputs + common.noise()
    return (inputs.to_sparse() if has("sparse_batches") else inputs), labels


def loader(data, batch_size=4, **more):
    if has("sparse_batches") or has("augments_unseeded"):
        more["collate_fn"] = collate
    if has("loader_workers"):
        more |= {"num_workers": 1, "persistent_workers": SETTINGS["batch_norm"]}
    return DataLoader(data, batch_size=batch_size, **more)


def optimizer(parameters, learning_rate=0.01):
    name = SETTINGS["optimizer"]
    parameters = [one for one in parameters if one.requires_grad]
    arguments = dict(SETTINGS["optimizer_arguments"])
    if name.startswith("torchao."):
        import torchao.optim

        common.compile_nothing()
        return getattr(torchao.optim, name.removeprefix("torchao."))(parameters, lr=learning_rate)
    if name == "Muon":
        parameters = [one for one in parameters if one.dim() == 2]
    if name == "LBFGS":
        arguments |= {"max_iter": 2, "history_size": 3}
    return getattr(torch.optim, name)(parameters, lr=learning_rate, **arguments)


def scheduler(optimizer):
    name = SETTINGS["scheduler"]
    arguments = dict(SETTINGS["scheduler_arguments"])
    if name is None:
        return None
    if name in ("LambdaLR", "MultiplicativeLR"):
        arguments["lr_lambda"] = lambda step: 0.99
    if name in ("SequentialLR", "ChainedScheduler"):
        parts = [lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.95)]
        if name == "ChainedScheduler":
            return lr_scheduler.ChainedScheduler(parts)
        arguments |= {"schedulers": parts, "milestones": [2]}
    return getattr(lr_scheduler, name)(optimizer, **arguments)


def step_scheduler(scheduler, loss):
    if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
        scheduler.step(loss)
    elif scheduler is not None:
        scheduler.step()
