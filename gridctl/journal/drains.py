"""Fold the journal into the drains that wait for ranks to leave, and those that mirror cordons. Pure."""

from msgspec.structs import replace

from gridctl.model.cluster.drains import Drain
from gridctl.model.cluster.scheduler import ACTIONS
from gridctl.model.records import DrainWaitAudit, MirrorAudit, Note, RecordData, given

_SCHEDULERS = {what: scheduler for scheduler, actions in ACTIONS.items() for what in actions}


class WaitingDrains:
    """The drains that have not ended, oldest first."""

    def __init__(self) -> None:
        self.by_node: dict[str, Drain] = {}
        self.withdrawn: dict[str, str] = {}  #: plan -> the refusal to apply it

    def take(self, record: RecordData, t_unix_s: float) -> None:
        if isinstance(record, Note) and record.withdrawn_plan is not None:
            self.withdrawn[record.withdrawn_plan] = given(record.text)
        if not isinstance(record, DrainWaitAudit):
            return
        node = record.node
        if record.state == "begun":
            self.by_node[node] = Drain(
                node=node,
                scheduler=record.scheduler,
                incident=given(record.incident),
                title=given(record.reason),
                since_unix_s=t_unix_s,
            )
        elif (drain := self.by_node.pop(node, None)) and record.state == "expired":
            self.by_node[node] = replace(drain, expired=True)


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
