"""Gather the checks of all runbooks for the engine, from the modules that their traits name."""

from importlib import import_module

from gridctl.model.runbooks import ALL_RUNBOOKS
from gridctl.runbook.engine.machine import Checks

MODULES = {
    name: import_module(f"gridctl.runbook.{traits.checks}")
    for name, traits in ALL_RUNBOOKS.items()
    if traits.checks
}
CHECKS = Checks(
    by_name={name: check for module in MODULES.values() for name, check in module.CHECKS.items()},
    settled={name: module.settled for name, module in MODULES.items() if hasattr(module, "settled")},
)
