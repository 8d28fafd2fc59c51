"""The parts of a session that a handover works with."""

from dataclasses import dataclass

from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.common.costs import CostMeter
from gridagent.train.data.feeds import Feeds
from gridagent.train.handover.standby import Standbys
from gridagent.train.proof.proving import Proofs
from gridagent.train.rank.runtime import Runtime
from gridagent.train.replication.snapshots import Snapshots
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.shrink import Shares
from gridagent.wire.losses import LossWatch


@dataclass(frozen=True, slots=True)
class SessionParts:
    """Everything that holds some of the rank's state or may refuse its move."""

    runtime: Runtime
    feeds: Feeds
    attempts: Attempts
    standbys: Standbys
    snapshots: Snapshots
    saver: CheckpointSaver
    sharing: Shares
    proofs: Proofs
    losses: LossWatch
    meter: CostMeter
