"""A changing copy of the weights is found wherever a callback keeps it, and nothing else is."""

import copy

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

from gridagent.launcher.site.gridagent_levels.weight_copies import WeightCopies


class Callback:
    def __init__(self, held, update=lambda held, model: None):
        self.held = held
        self.update = update

    @property
    def lazy(self):
        raise AssertionError("the script's code has run")


def average(held, model):
    for mean, weights in zip(held, model.parameters(), strict=True):
        mean.lerp_(weights.detach(), 0.01)


def in_closure(model):
    means = [one.detach().clone() for one in model.parameters()]

    class Callback:
        held = None

        def update(self, _held, model):
            average(means, model)

    return Callback()


def as_submodule(model):
    model.average = AveragedModel(model[0]).requires_grad_(False)
    return Callback(model.average, lambda held, model: held.update_parameters(model[0]))


def replaced(held, model):
    held.update(copy.deepcopy(model.state_dict()))


COPIES = {
    "list": lambda model: Callback([one.detach().clone() for one in model.parameters()], average),
    "module": lambda model: Callback(AveragedModel(model), AveragedModel.update_parameters),
    "best so far": lambda model: Callback({}, replaced),
    "closure": in_closure,
}
OTHERS = {
    "teacher": lambda model: Callback(copy.deepcopy(model)),
    "late teacher": lambda model: Callback([], lambda held, model: held or held.append(copy.deepcopy(model))),
    "model": Callback,
    "views": lambda model: Callback(model.state_dict()),
    "saved with the model": as_submodule,
    "logged output": lambda model: Callback({}, lambda held, model: held.update(last=torch.randn(2))),
    "not a number": lambda model: Callback([torch.full_like(one, torch.nan) for one in model.parameters()]),
}


@pytest.mark.parametrize("name", [*COPIES, *OTHERS])
def test_only_a_changing_copy_that_is_not_saved_is_found(name):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 2))
    optimizer = torch.optim.Adam(model.parameters())
    callback = (COPIES | OTHERS)[name](model)
    callback.optimizer = optimizer
    copies = WeightCopies(model, [callback])
    found = []
    for _ in range(3):
        model[1](model[0](torch.ones(3))).sum().backward()
        optimizer.step()
        callback.update(callback.held, model)
        found.append(copies.changing_owner())
    assert set(found) - {""} == ({"Callback"} if name in COPIES else set())
