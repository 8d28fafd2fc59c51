"""The record of each node class, for the node scorecard."""

from gridctl.control.hosted import finops
from gridctl.control.hosted.calls import hosted
from gridctl.control.hosted.queries import open_history
from gridctl.finops.scorecard.evidence import Evidence, read_evidence
from gridctl.home import Home


@hosted
def classes(home: Home) -> list[Evidence]:
    """Return what the history shows of each node class; nothing without a fleet."""
    record = finops.record(home)
    return read_evidence(open_history(home), record) if record.nodes else []
