"""Service levels for a period, as `gridctl ask slo` computes them."""

from pathlib import Path

from gridctl.history import History
from gridctl.history.query.ask import QueryOptions, compose, questions
from gridctl.history.review.facts import Target
from gridctl.model.policy import Policy

_LIMITS = {"recover": "{:g} s", "pause": "{:g} ms"}


def levels(
    history: History, policy: Policy, site: Path, from_unix_s: float, until_unix_s: float
) -> list[Target]:
    """Return each objective's target, result and remaining error budget. Raises `HistoryError`."""
    period = QueryOptions(since_unix_s=from_unix_s, until_unix_s=until_unix_s)
    names, rows = history.query(compose(history, questions(site)["slo"], period, policy))
    found = (dict(zip(names, row, strict=True)) for row in rows)
    return [
        Target(
            name=row["objective"],
            target=f"{row['target']:.1%}" + _within(row["objective"], row["limit"]),
            was=f"{row['good']} of {row['events']}" if row["events"] else "no events",
            budget_left=_budget(row["budget_left"]),
            missed=round(row["budget_left"] or 0, 2) < 0,
        )
        for row in found
    ]


def _within(objective: str, limit: float | None) -> str:
    return "" if limit is None else f" within {_LIMITS.get(objective, '{:g}').format(limit)}"


def _budget(left: float | None) -> str:
    if left is None:
        return "unknown"
    return f"{abs(left):.0%}" if round(left, 2) >= 0 else f"none: spent {1 - left:,.1f} times"
