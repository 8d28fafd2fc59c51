"""Fold the journal into the drains that wait for ranks to leave. Pure."""

from msgspec.structs import replace

from gridctl.model.cluster.drains import Drain
from gridctl.model.records import DrainWaitAudit, Note, RecordData, given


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
