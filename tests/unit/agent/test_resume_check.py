"""What the check of a framework's resume finds: lost weights, and a copy of them that no save has."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

from gridagent.inject.framework_saves.saves import RunSaves
from gridagent.inject.resume import resume_check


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
def test_only_a_changing_copy_that_is_not_saved_is_found(tmp_path, name):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 2))
    optimizer = torch.optim.Adam(model.parameters())
    callback = (COPIES | OTHERS)[name](model)
    callback.optimizer = optimizer
    found = set()
    with (check := check_of(tmp_path, model, optimizer, callback)).running():
        for _ in range(3):
            model[1](model[0](torch.ones(3))).sum().backward()
            optimizer.step()
            callback.update(callback.held, model)
            found.add(check.copy_of_weights().partition(".")[0])
    assert found - {""} == ({"Callback"} if name in COPIES else set())


def check_of(folder, model, optimizer, *callbacks):
    trainer = SimpleNamespace(callbacks=callbacks)
    return resume_check.ResumeCheck(RunSaves(str(folder), "out"), trainer, model, lambda: [optimizer])


def built():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))
    model[2].weight = model[0].weight
    return model, torch.optim.Adam(model.parameters())


@pytest.mark.parametrize(
    ("left_out", "has_fingerprint", "lost"),
    [
        ("", True, ""),
        ("", False, ""),
        ("0.weight", False, ""),  # it is tied
        ("1.bias", True, "weights: model.1.bias"),
        ("1.bias", False, "weights: model.1.bias"),
        ("optimizer", True, "optimizer state: optimizer step of model.0.weight"),
    ],
)
def test_the_author_is_told_what_the_scripts_own_resume_has_lost(
    tmp_path, capsys, left_out, has_fingerprint, lost
):
    trained, first_optimizer = built()
    (path := tmp_path / "checkpoint").touch()
    with (check := check_of(tmp_path, trained, first_optimizer)).running():
        trained(torch.ones(3)).sum().backward()
        first_optimizer.step()
        if has_fingerprint:
            check.keep(str(path))
    model, optimizer = built()
    check = check_of(tmp_path, model, optimizer)
    check.resumed_path = str(path)
    with check.running():
        model.load_state_dict(
            {key: one for key, one in trained.state_dict().items() if key != left_out}, strict=False
        )
        if left_out != "optimizer":
            optimizer.load_state_dict(first_optimizer.state_dict())
        check.after_start()
    said = capsys.readouterr().err
    assert f"THE SCRIPT'S OWN resume from {path} has lost {lost}" in said if lost else said == ""


@pytest.mark.parametrize("has_found_one", [True, False])
def test_a_checkpoint_that_lightning_finds_by_itself_is_checked_too(tmp_path, capsys, has_found_one):
    trained, first_optimizer = built()
    (path := tmp_path / "last.ckpt").touch()
    with (check := check_of(tmp_path, trained, first_optimizer)).running():
        trained(torch.ones(3)).sum().backward()
        first_optimizer.step()
        check.keep(str(path))
    model, optimizer = built()
    trainer = SimpleNamespace(callbacks=(), ckpt_path=path if has_found_one else None)
    check = resume_check.ResumeCheck(RunSaves(str(tmp_path), "out"), trainer, model, lambda: [optimizer])
    check.may_choose_path = True
    with check.running():
        model.load_state_dict(trained.state_dict())
        check.after_start()
    said = capsys.readouterr().err
    assert f"resume from {path} has lost optimizer state" in said if has_found_one else said == ""
