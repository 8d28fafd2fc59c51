"""The checks of all runbooks, for the engine."""

from gridctl.model.runbooks import HANDOVER_RUNBOOKS
from gridctl.runbook import reset
from gridctl.runbook.engine import checks
from gridctl.runbook.engine.machine import Checks

CHECKS = Checks(
    by_name={**checks.CHECKS, **reset.CHECKS},
    settled={**dict.fromkeys(HANDOVER_RUNBOOKS, checks.settled), "reset": reset.settled},
)
