"""The staged rollout of `auto`: the swaps that it counts, and its status.

Its records in the journal are of kind `audit`:

    {"what": "rollout", "who", "stage", "text"}: the settings have changed; `stage` is "" without a rollout
    {"what": "disarm", "who", "incident", "text"}: a rollback criterion has tripped
    {"what": "rearm", "who", "incident", "reason"}: a person has armed `auto` again
"""

import msgspec

#: The kind of incident that a tripped rollback criterion opens.
AUTO_DISARMED = "auto_disarmed"


class Swap(msgspec.Struct, frozen=True, kw_only=True):
    """What is known so far of a handover that `auto` started during a rollout."""

    run: str
    job: str
    node: str
    failure: str = ""  #: the first thing that went wrong
    pause_s: float | None = None  #: None: not measured, or the job was stalled anyway
    bad_loss: str = ""  #: what was wrong with the loss or the gradient norm afterwards


class Criterion(msgspec.Struct, frozen=True, kw_only=True):
    """A rollback criterion. It trips when `count` is above `allowed`."""

    name: str  #: failed_swaps, long_pauses or bad_losses
    count: int
    allowed: int
    evidence: list[str]  #: a line for each swap that counts, oldest first


class RolloutStatus(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/rollout"""

    state: str  #: armed, disarmed (until a person re-arms) or off (by configuration)
    stage: str = ""  #: canary, share or all; "" without a `[rollout]`
    scope: str = ""  #: what the stage covers, in words
    nodes: str = ""  #: at stage share, the hostlist of the share; not in the console's feed
    why: str = ""  #: why it is not armed
    incident: str = ""  #: of the disarming
    config_error: str = ""  #: if set, stage and criteria are those of the last valid configuration
    criteria: list[Criterion] = []
    swaps: list[Swap] = []  #: those that are counted, oldest first
    unattended: bool = False
