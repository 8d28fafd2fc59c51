"""`gridctl swap NODE --yes`, whose plan nobody reads."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from gridctl.cli.commands import swap
from gridctl.cli.context import Console
from gridctl.cli.runner import Change
from gridctl.errors import Refused
from gridctl.model.display.units import amount
from gridctl.model.plans import Blocker
from support.samples.runbook_world import fleet, plan_for


@pytest.mark.parametrize("differs", [False, True])
def test_yes_refuses_a_plan_that_is_not_bit_identical(monkeypatch: pytest.MonkeyPatch, differs: bool) -> None:
    plan, applied = plan_for(fleet()), []
    if differs:
        plan = replace(
            plan,
            bit_identical=False,
            blockers=[Blocker(code="driver-differs", text="another driver", fatal=False)],
        )
    client = SimpleNamespace(plan=lambda _: plan, apply=lambda name, _: applied.append(name))
    console = SimpleNamespace(controller=client, require_writable=str)
    monkeypatch.setattr(Console, "of", lambda _: console)
    monkeypatch.setattr(Change, "follow", lambda *_: None)
    result = CliRunner().invoke(swap.app, ["n2", "--yes", "--reason", "test"])
    assert isinstance(result.exception, Refused) == differs
    assert applied == ([] if differs else [plan.id])


def test_costs_have_no_exponent() -> None:
    assert [amount(value, 2) for value in (0, 1.23e-5, 134, 45678)] == [
        "0",
        "0.000012",
        "130",
        "46,000",
    ]
