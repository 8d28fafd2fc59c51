"""A drain of a node that still holds ranks, and the disruption budgets that make it wait."""

import msgspec

#: The kind of its incident, and the `what` of its audit records. It is no fault of the node.
NODE_DRAINED, DRAIN_WAIT = "node_drained", "drain-wait"


class Drain(msgspec.Struct, frozen=True, kw_only=True):
    """From when gridctl first saw it until it is lifted or the node is vacated."""

    node: str
    scheduler: str
    #: "": the cordon is gridctl's own. `kubectl drain` leaves no trace there, so it gets a deadline too.
    incident: str
    title: str
    since_unix_s: float
    expired: bool = False


class Budget(msgspec.Struct, frozen=True, kw_only=True):
    """A PodDisruptionBudget that lets none of these pods of an Indexed Job be evicted."""

    namespace: str
    job: str
    job_uid: str
    indexes: frozenset[int]
