"""The checks of all runbooks, for the engine."""

from gridctl.model.runbooks import REJOIN, RESET, RESTART, runbooks_with_cutover
from gridctl.runbook import reset
from gridctl.runbook.engine import checks
from gridctl.runbook.engine.machine import Checks
from gridctl.runbook.quorum import checks as rejoin
from gridctl.runbook.restart import checks as restart

CHECKS = Checks(
    by_name={**checks.CHECKS, **reset.CHECKS, **rejoin.CHECKS, **restart.CHECKS},
    settled={
        **dict.fromkeys(runbooks_with_cutover(), checks.settled),
        RESET: reset.settled,
        REJOIN: rejoin.settled,
        RESTART: restart.settled,
    },
)
