"""A plain loop's own resume is blamed for the weights that it has lost, and for no others."""

import pytest
import torch
from torch.optim import optimizer as optimizers

from gridagent.inject.resume.own_resume import OwnResume


def build():
    torch.manual_seed(0)
    return torch.nn.ModuleDict(
        {name: torch.nn.Linear(1, 1, bias=False) for name in ("body", "head", "unused")}
    )


def only(model, name):
    return {f"{name}.weight": model[name].weight + 1}


def loses_a_prefix(model):
    model.load_state_dict({f"module.{key}": one for key, one in model.state_dict().items()}, strict=False)


def copies_the_rest(model):
    model.load_state_dict(only(model, "body"), strict=False)
    model["head"].weight.data += 1


def loads_in_two_parts(model):
    for name in ("body", "head"):
        model.load_state_dict(only(model, name), strict=False)


#: What the script does, and the weights that it loses.
RESUMES = {
    "another prefix": (loses_a_prefix, "ModuleDict.body.weight, ModuleDict.head.weight"),
    "a missing key": (
        lambda model: model.load_state_dict(only(model, "body"), strict=False),
        "ModuleDict.head.weight",
    ),
    "weights that training has not changed": (lambda model: model.load_state_dict(model.state_dict()), ""),
    "a copy of its own": (copies_the_rest, ""),
    "two parts": (loads_in_two_parts, ""),
}


@pytest.mark.parametrize("reads_first", [False, True])
@pytest.mark.parametrize("name", RESUMES)
def test_the_lost_weights_are_named_before_the_first_update(monkeypatch, capsys, name, reads_first) -> None:
    monkeypatch.setattr(
        optimizers, "_global_optimizer_pre_hooks", type(optimizers._global_optimizer_pre_hooks)()
    )
    resume, lost = RESUMES[name]
    model = None if reads_first else build()
    check = OwnResume("last.pt", lambda: True)
    model = model or build()
    resume(model)
    check.end_start_up()
    model["head"](model["body"](torch.ones(1))).sum().backward()
    torch.optim.SGD(model.parameters()).step()
    assert capsys.readouterr().err.partition("has not restored these weights: ")[2].strip() == lost
