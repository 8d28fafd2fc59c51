"""The drains in Slurm and Kubernetes that mirror gridctl's cordons."""

from gridctl.model.cluster.scheduler import ACTIONS
from gridctl.model.records import MirrorAudit

_SCHEDULERS = {what: scheduler for scheduler, actions in ACTIONS.items() for what in actions}


class MirroredDrains:
    """A drain that was begun counts until it is known to have failed: it may have to be lifted."""

    def __init__(self) -> None:
        self._records: dict[tuple[str, str], MirrorAudit] = {}

    def get(self, scheduler: str, node: str) -> MirrorAudit | None:
        """Return the last audit record of the node's drain; its state is begun, unknown or done."""
        return self._records.get((scheduler, node))

    def feed(self, audit: MirrorAudit) -> None:
        if scheduler := _SCHEDULERS.get(audit.what):
            key = scheduler, audit.node
            if audit.drain and audit.state != "failed":
                self._records[key] = audit
            elif audit.drain or audit.state in ("done", "left"):
                self._records.pop(key, None)
