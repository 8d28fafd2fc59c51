"""Between two close looks, a snapshot still gets every change that a close look would find."""

import pytest
import torch

from gridagent.train.rank.inventory import RankState
from gridagent.train.variables.variables import is_same


def write_through_data(model, held):
    held["average"].data.add_(1)


def edit_long_list(model, held):
    held["long"][12_345] = -1


def rename_key(model, held):
    vars(model)["renamed"] = vars(model).pop("last")


def move_weight_and_view_it(model, held):
    model.weight.data = model.weight.data.clone()
    held["view"] = model.weight.data[1]


def captured_after(change, look):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 3)
    model.last = 1
    held = {"average": torch.zeros(3), "long": list(range(100_000))}
    variables = RankState({"model": model}).variables
    variables.roots["held"] = held
    variables.effort = 1e-9  # so that no close look is due
    variables.step_ended()
    variables.look_closely()
    change(model, held)
    look(variables)
    return variables.capture(whole=True)


@pytest.mark.parametrize("change", [write_through_data, edit_long_list, rename_key, move_weight_and_view_it])
def test_a_change_that_a_scan_misses_is_found(change):
    found = captured_after(change, lambda variables: variables.find_all_changes())
    assert is_same(found, captured_after(change, lambda variables: variables.look_closely()))
    assert not is_same(found, captured_after(change, lambda variables: None))
