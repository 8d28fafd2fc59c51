"""Limits on automatic handovers: per node, rack, NVLink domain, job and hour.

All handovers count, whoever started them. Counts come from the journal, so they survive a restart.
Above a limit an operator decides. Recoveries are never limited.
"""

from collections.abc import Iterable

import msgspec

from gridagent.plural import plural
from gridctl.model.policy import Caps

HOUR_S = 3600.0
DAY_S = 86400.0


class Act(msgspec.Struct, frozen=True, kw_only=True):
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


def full(caps: Caps, acts: Iterable[Act], wanted: Act, nodes: int) -> list[str]:
    """Describe each limit that `wanted` would exceed; [] if it is allowed.

    Time differences are absolute, so that recent actions still count after the clock is set back.
    """
    if wanted.recovery:
        return []
    before = [
        action for action in acts if not action.recovery and abs(wanted.t_unix_s - action.t_unix_s) < DAY_S
    ]
    hour = [action for action in before if abs(wanted.t_unix_s - action.t_unix_s) < HOUR_S]
    of_node = sum(action.node == wanted.node for action in before)
    found = [_over(f"node {wanted.node}", of_node, caps.node_day, "24 hours")]
    for name, limit in (
        ("rack", caps.rack_hour),
        ("nvlink_domain", caps.nvlink_domain_hour),
        ("job", caps.job_hour),
    ):
        if value := getattr(wanted, name):
            count = sum(getattr(action, name) == value for action in hour)
            found.append(_over(f"{name} {value}", count, limit, "an hour"))
    found.append(_over("the fleet", len(hour), fleet_limit(caps, nodes), "an hour"))
    return [message for message in found if message]


def _over(what: str, count: int, limit: int, within: str) -> str:
    return f"{what}: {plural(count, 'handover')} within {within}, limit is {limit}" if count >= limit else ""
