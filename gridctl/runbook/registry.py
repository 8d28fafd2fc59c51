"""The checks of all runbooks, for the engine."""

from gridctl.model.plans import CUTS
from gridctl.runbook import reset
from gridctl.runbook.engine import checks
from gridctl.runbook.engine.machine import Checks

CHECKS = Checks(
    by_name={**checks.CHECKS, **reset.CHECKS},
    settled={**dict.fromkeys(CUTS, checks.settled), "reset": reset.settled},
)
