"""Limits on automatic handovers: per node, rack, NVLink domain, job and hour.

All that take ranks off a node count, whoever started them. Counts come from the journal, so they
survive a restart. Above a limit an operator decides. Recoveries are never limited.
"""

from collections.abc import Iterable

import msgspec

from gridagent.common.plural import plural
from gridctl.model.policy import Caps

HOUR_S = 3600.0
DAY_S = 86400.0


class HandoverRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A past or proposed handover from a node. "" means unknown and matches nothing."""

    t_unix_s: float
    node: str
    job: str = ""
    rack: str = ""
    nvlink_domain: str = ""
    recovery: bool = False  #: it undoes, ends or reopens something, and takes nothing out of service


def fleet_limit(caps: Caps, nodes: int) -> int:
    """Return the handovers allowed per hour in a fleet of `nodes` nodes."""
    return min(caps.fleet_hour_max, max(caps.fleet_hour_min, int(caps.fleet_hour_share * nodes)))


def exceeded_limits(
    caps: Caps, handovers: Iterable[HandoverRecord], proposed: HandoverRecord, nodes: int
) -> list[str]:
    """Describe each limit that `proposed` would exceed; [] if it is allowed.

    Time differences are absolute, so that recent actions still count after the clock is set back.
    """
    if proposed.recovery:
        return []
    before = [
        action
        for action in handovers
        if not action.recovery and abs(proposed.t_unix_s - action.t_unix_s) < DAY_S
    ]
    hour = [action for action in before if abs(proposed.t_unix_s - action.t_unix_s) < HOUR_S]
    node_count = sum(action.node == proposed.node for action in before)
    found = [_limit_message(f"node {proposed.node}", node_count, caps.node_day, "24 hours")]
    for name, limit in (
        ("rack", caps.rack_hour),
        ("nvlink_domain", caps.nvlink_domain_hour),
        ("job", caps.job_hour),
    ):
        if value := getattr(proposed, name):
            count = sum(getattr(action, name) == value for action in hour)
            found.append(_limit_message(f"{name} {value}", count, limit, "an hour"))
    found.append(_limit_message("the fleet", len(hour), fleet_limit(caps, nodes), "an hour"))
    return [message for message in found if message]


def _limit_message(what: str, count: int, limit: int, within: str) -> str:
    return f"{what}: {plural(count, 'handover')} within {within}, limit is {limit}" if count >= limit else ""
