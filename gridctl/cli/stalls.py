"""The lines with which a command's page opens while a job is stalled."""

import time
from collections.abc import Iterable

from gridctl.cli.output import STALLED
from gridctl.model.fixes import Stall


def stall_facts(stalls: Iterable[Stall]) -> list[tuple[str, object]]:
    """Return two facts for each job: its countdown and cause, and what to do."""
    return [
        fact
        for stall in stalls
        for fact in ((STALLED, stall.headline(time.time())), ("recommended", stall.fix.line))
    ]
