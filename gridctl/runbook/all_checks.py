"""The checks of all runbooks, for the engine."""

from gridctl.model.runbooks import HANDOVER_RUNBOOKS, REJOIN
from gridctl.runbook import reset
from gridctl.runbook.engine import checks
from gridctl.runbook.engine.machine import Checks
from gridctl.runbook.quorum import checks as rejoin

CHECKS = Checks(
    by_name={**checks.CHECKS, **reset.CHECKS, **rejoin.CHECKS},
    settled={
        **dict.fromkeys(HANDOVER_RUNBOOKS, checks.settled),
        "reset": reset.settled,
        REJOIN: rejoin.settled,
    },
)
