"""Validate a site's Xid overrides and apply them on top of the tables.

An override replaces fields of the Xid's row, even if the line's text was decoded (74, 144 to 150). The
driver's recovery advice still takes precedence, and the rules about repeats are separate rows.
"""

import difflib
from collections.abc import Iterable, Mapping
from functools import cache

import msgspec

from gridctl.errors import GridctlError
from gridctl.model.health.findings import SEVERITIES
from gridctl.model.policy import Caps, XidOverride
from gridctl.rules.listing import all_rows
from gridctl.rules.tables import WHEN, DetectPolicy, XidRow, override_fields, site_source, xid_row

#: Xids that applications cause (NVIDIA Xid catalogue): no override can make one move a job by itself.
APPLICATIONS = (13, 31, 43, 45, 68)
#: Actions that take a GPU or a node away from the job that is on it.
_MOVING = ("evacuate", "drain", "isolate", "quarantine", "hold_node", "keep_drained", "replace_gpu", "page_")
_XID_MAX = 99_999


class OverrideError(GridctlError):
    """An invalid override, with its Xid, its field ("" for the whole override) and the reason."""

    def __init__(self, xid: int, field: str, text: str) -> None:
        super().__init__(text)
        self.xid, self.field = xid, field


def with_overrides(policy: DetectPolicy, overrides: Mapping[int, XidOverride]) -> DetectPolicy:
    """Return the policy with the overrides applied. Raises `OverrideError`."""
    rows = {xid: _merged(policy, xid, override) for xid, override in sorted(overrides.items())}
    return msgspec.structs.replace(policy, xids={**policy.xids, **rows}, overrides=dict(overrides))


def with_caps(policy: DetectPolicy, caps: Caps) -> DetectPolicy:
    """Raise the breaker's limits where the site's caps allow more handovers.

    Lower caps leave the breaker as it is: they hold back actions, and an operator should still get the plan.
    """
    limits, replace = policy.thresholds.breaker, msgspec.structs.replace
    limits = replace(
        limits,
        fleet_nodes=max(limits.fleet_nodes, caps.fleet_hour_min),
        fleet_share=max(limits.fleet_share, caps.fleet_hour_share),
        group_nodes=max(limits.group_nodes, caps.rack_hour, caps.nvlink_domain_hour),
    )
    return replace(policy, thresholds=replace(policy.thresholds, breaker=limits))


def _merged(policy: DetectPolicy, xid: int, override: XidOverride) -> XidRow:
    if not 0 < xid <= _XID_MAX:
        raise OverrideError(xid, "", f"an Xid is a number from 1 to {_XID_MAX}")
    _check_words(xid, override)
    row = xid_row(policy, xid)
    row = msgspec.structs.replace(row, **override_fields(override, row.when), source=site_source(override))
    if xid in APPLICATIONS and (row.preempt != "no" or row.when == "now" or _moves(row.action)):
        field = "preempt" if row.preempt != "no" else "when" if row.when == "now" else "action"
        raise OverrideError(xid, field, "applications cause this Xid: it must not move a job on its own")
    if xid not in policy.xids and row.preempt != "no":
        raise OverrideError(xid, "preempt", "this Xid is unknown: it must not move a job")
    if (row.preempt == "no") == (row.when == "now"):
        effect = "does not move a job" if row.preempt == "no" else "moves the job"
        raise OverrideError(xid, "when", f"when is {row.when!r}, but preempt {effect}: set both, or neither")
    if row.preempt != "no" and row.severity == "info":
        raise OverrideError(
            xid, "severity", "severity info never moves a job, but preempt does: also set preempt = false"
        )
    return row


def _check_words(xid: int, override: XidOverride) -> None:
    if not override.reason.strip():
        raise OverrideError(xid, "reason", "reason is empty: state whose experience the override is based on")
    if all(getattr(override, name) is None for name in ("severity", "action", "preempt", "when")):
        raise OverrideError(xid, "", "nothing is overridden: set severity, action, preempt or when")
    for field, words in (("severity", SEVERITIES), ("action", actions()), ("when", WHEN)):
        word = getattr(override, field)
        if word is not None and word not in words:
            raise OverrideError(xid, field, f"invalid {field} {word!r}; {_suggest(word, words)}")


def _suggest(word: str, words: Iterable[str]) -> str:
    near = difflib.get_close_matches(word, words, n=3, cutoff=0.5)
    return f"did you mean {' or '.join(near)}?" if near else f"valid values: {', '.join(sorted(words))}"


def _moves(action: str) -> bool:
    return action.startswith(_MOVING)


@cache
def actions() -> tuple[str, ...]:
    """Return every action that a built-in row names."""
    return tuple(sorted({row.action for row in all_rows()}))
