"""The rules of detection and their thresholds, from the tables in gridctl/rules."""

from itertools import groupby

from source import prose, table

from gridctl.common.package_data import package_text
from gridctl.model.health.actions import ACTIONS
from gridctl.model.health.findings import SEVERITIES
from gridctl.rules.listing import RuleRow, all_rows
from gridctl.rules.tables import LevelRow, builtin

_TESTS = {
    "at_least": "is at least {:g}",
    "at_most": "is at most {:g}",
    "mask": "has a bit of {:g}",
    "below_max": "is below its maximum",
    "rate": "rises by {:g} a second",
    "rises": "rises by {:g}",
}

_PAGE = """\
# Findings and thresholds

These are the rows of gridctl's rule tables, by the kind of finding that they raise.
`gridctl policy show KIND`
prints them with their sources, and with your [overrides](configuration.md#xidn) of Xids. The row of Xid 79 is
`xid.79`. Some findings, such as `straggler`, come from a detector with [thresholds](#thresholds) of its own.

* *Severity* is one of {severities}.
* *Moves* says whether a running job must leave the node now. `if-fatal` means only if the line says Fatal.
* *Action* and *When* are what the rule recommends. Where several apply to a device, the
  [strongest action](#actions) wins.

## Kinds

{kinds}

## Actions

From the mildest to the strongest: {actions}.

## Values that count only if they persist

{levels}

## Thresholds

These are built in. A site changes only the breaker's limits, through [`[caps]`](configuration.md#caps).

{thresholds}
"""


def page() -> str:
    by_kind = groupby(sorted(all_rows(), key=lambda row: row.kind), lambda row: row.kind)
    head = "Rule | Meaning | Severity | Moves | Action | When"
    levels = (level for levels in builtin().levels.values() for level in levels)
    return _PAGE.format(
        severities=", ".join(f"`{one}`" for one in SEVERITIES),
        kinds="\n\n".join(f"### {kind}\n\n{table(head, map(_rule, rows))}" for kind, rows in by_kind),
        actions=", ".join(f"`{one}`" for one in ACTIONS),
        levels=table("Rule | Device | Condition | How often", map(_level, levels)),
        thresholds="\n\n".join(
            f"`gridctl/rules/{name}.toml`:\n\n```toml\n{package_text(f'rules/{name}.toml').strip()}\n```"
            for name in ("thresholds", "hardware", "cluster")
        ),
    )


def _rule(row: RuleRow) -> tuple[str, ...]:
    return f"`{row.rule}`", prose(row.meaning), row.severity, row.preempt, f"`{row.action}`", row.when


def _level(row: LevelRow) -> tuple[str, ...]:
    often = (
        f"{row.count} within {row.window_s:g} s"
        if row.test == "rises"
        else f"{row.count} of {row.of} samples"
    )
    load = f" at {row.load_pct:g} % load or more" if row.load_pct else ""
    return (
        f"`level.{row.rule}`",
        row.device,
        f"`{row.metric}` {_TESTS[row.test].format(row.value)}",
        often + load,
    )
