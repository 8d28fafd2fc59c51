"""Lines after `end_step` that change the state rule out going back. Others do not."""

import contextlib
import sys

import pytest
import torch
from torch import nn

from gridagent.train.rank.inventory import RankState
from gridagent.train.step.block_rest import BlockRest
from gridagent.train.variables.bytecode import Next, after_call

SCRIPT = """
def train(rest):
    count, rows, stats = 0, [], {{"best": 9}}
    average = torch.zeros(300_000)
    for batch in range(8):
        with block(rest):
            loss = model(torch.ones(2)).sum() + batch
            loss.backward()
            optimizer.step()
            state.variables.step_ended(looks=False)
            rest.step_ended(is_copied=batch == 6)
            {line}
    return count, rows, stats, average
"""


@contextlib.contextmanager
def block(rest):
    yield
    rest.block_ended()


def blocker_after(line):
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    state = RankState({"model": model, "optimizer": optimizer, "schedule": schedule})
    script = {"__name__": "__main__", "torch": torch, "block": block, "state": state}
    script |= {"model": model, "optimizer": optimizer, "schedule": schedule}
    exec(SCRIPT.format(line=line), script)
    state.variables.follow_script(installed_too=False)
    script["train"](rest := BlockRest(state))
    return rest.blocker


@pytest.mark.parametrize(
    "line",
    [
        "pass",
        "print(batch, float(loss.detach()))",
        "optimizer.zero_grad()",
        "shown = batch / 2; print(shown)",
        "if batch == 5: schedule.step()",  # no copy has that step
    ],
)
def test_lines_that_change_nothing_are_no_obstacle(line):
    assert blocker_after(line) == ""


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("schedule.step()", "`schedule`"),
        ("optimizer.param_groups[0]['lr'] /= 2", "`optimizer`"),
        ("model.weight.detach().mul_(0.9)", "`model`"),
        ("model.weight.data.mul_(0.9)", "`model`"),
        ("average.data.add_(1)", "average"),
        ("average.add_(1)", "average"),
        ("if batch == 6: schedule.step()", "`schedule`"),
        ("count += 1", "`count`"),
        ("rows.append(batch)", "rows"),
        ("stats['best'] = batch", "best"),
    ],
)
def test_a_change_is_named(line, name):
    assert name in blocker_after(line)


@pytest.mark.parametrize(
    ("body", "is_last"),
    [
        ("ask()", True),
        ("if True:\n   ask()", True),
        ("if ask:\n   ask()\n  else:\n   print(1)", True),
        ("with block():\n   ask()", True),
        ("return ask()", True),
        ("ask()\n  print(1)", False),
        ("if ask:\n   ask()\n  count = 1", False),
    ],
)
def test_the_last_statement_of_a_block_is_told_from_others(body, is_last):
    answers = []

    def ask():
        caller = sys._getframe(1)
        answers.append(after_call(caller.f_code, caller.f_lasti) is Next.END_OF_BLOCK)

    script = {"ask": ask, "block": contextlib.nullcontext}
    exec(f"def train():\n with block():\n  {body}\n print(2)\nfor _ in range(20): train()", script)
    assert answers == [is_last] * 20
