"""List the rows of all rule tables, to look up what an Xid or a kind means and which rules use it."""

from collections.abc import Iterator

import msgspec

from gridagent.common.plural import plural
from gridctl.common.package_data import package_text
from gridctl.rules.classify import EVENT_NUMBERS, NVLINK5
from gridctl.rules.cluster import TABLES as CLUSTER_TABLES
from gridctl.rules.hardware import TABLES as HARDWARE_TABLES
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import (
    DetectPolicy,
    LevelRow,
    PolicyRow,
    Rule,
    SourceRow,
    builtin,
    parse_table,
    xid_row,
)


class RuleRow(msgspec.Struct, frozen=True, kw_only=True):
    """A row of any table. `rule` is its name in findings."""

    table: str
    rule: str
    kind: str
    severity: str
    action: str
    fault: str
    preempt: str  #: yes, no, or if-fatal: only if the driver's line says Fatal
    when: str
    meaning: str
    source: str
    xid: int | None = None


class Use(msgspec.Struct, frozen=True, kw_only=True):
    """A rule that uses an Xid, and what it does."""

    rule: str
    table: str  #: the file that defines it; "" for a built-in rule that no file can disable
    says: str


def xid_entry(policy: DetectPolicy, xid: int) -> RuleRow:
    """Return the entry of an Xid, or the default for Xids without a row."""
    row = xid_row(policy, xid)
    table = "policy.toml" if xid in policy.overrides else "xid.tsv" if xid in policy.xids else ""
    entry = _entry(table, f"xid.{xid}", row.kind, row.fault, row.meaning, row)
    return msgspec.structs.replace(entry, xid=xid)


def all_rows(policy: DetectPolicy | None = None) -> Iterator[RuleRow]:
    """Yield every row of every table, Xids first."""
    policy = policy or builtin()
    yield from (xid_entry(policy, xid) for xid in sorted(policy.xids))
    for table in (*HARDWARE_TABLES, *CLUSTER_TABLES):
        for rule in parse_table(package_text(f"rules/{table}"), Rule, table):
            yield RuleRow(table=table, **msgspec.structs.asdict(rule))
    for value, advice in policy.recovery.items():
        meaning = f"the driver requests: {advice.name}"
        yield _entry("recovery.tsv", f"recovery.{value}", "recovery_action_pending", "node", meaning, advice)
    for metric, row in policy.devices.items():
        yield _entry("device.tsv", f"device.{metric}", row.kind, row.fault, row.meaning, row)
    for level in (level for levels in policy.levels.values() for level in levels):
        yield _entry("levels.tsv", f"level.{level.rule}", level.kind, level.fault, level.meaning, level)
    for source_row in policy.sources:
        yield _entry(
            "sources.tsv",
            f"source.{source_row.rule}",
            source_row.kind,
            source_row.fault,
            source_row.meaning,
            source_row,
        )


def _entry(
    table: str, rule: str, kind: str, fault: str, meaning: str, row: PolicyRow | LevelRow | SourceRow
) -> RuleRow:
    return RuleRow(
        table=table,
        rule=rule,
        kind=kind,
        severity=row.severity,
        action=row.action,
        fault=fault,
        preempt=row.preempt if isinstance(row, PolicyRow) else "no",
        when=row.when,
        meaning=meaning,
        source=row.source,
    )


def uses(policy: DetectPolicy, xid: int) -> list[Use]:
    """Return the rules that use an Xid, from the most specific to the most general."""
    found = [Use(rule=f"xid.{xid}", table=xid_entry(policy, xid).table, says="a kernel line with this Xid")]
    for rule, number in EVENT_NUMBERS.items():
        if number == xid:
            found.append(Use(rule=rule, table="", says="the equivalent driver message without an Xid"))
    found += _decoded(xid)
    kind = xid_row(policy, xid).kind
    prefix = "xid.nvlink5." if xid in NVLINK5 else f"xid.{xid}."
    for row in all_rows(policy):
        if row.rule.startswith(prefix):
            found.append(Use(rule=row.rule, table=row.table, says=row.meaning))
        elif row.kind == kind and row.xid is None and kind not in ("unknown_xid", "none"):
            found.append(Use(rule=row.rule, table=row.table, says=f"same kind: {row.meaning}"))
    return found + list(_general(policy, xid))


def _decoded(xid: int) -> Iterator[Use]:
    if xid == 74:
        count = len(hardware().registers)
        text = f"classified by the registers in the line: {count} known bits"
        yield Use(rule="xid.74.*", table="nvlink_registers.tsv", says=text)
    elif xid in NVLINK5:
        count = sum(row.xid == xid for row in hardware().faults)
        text = f"classified by the sub-code in the line: {plural(count, 'row')} for this Xid"
        yield Use(rule="xid.nvlink5.*", table="nvlink_faults.tsv", says=text)
    elif xid == 154:
        text = "names the driver's recovery action, which sets the action for the preceding error"
        yield Use(rule="recovery.*", table="recovery.tsv", says=text)


def _general(policy: DetectPolicy, xid: int) -> Iterator[Use]:
    chain = policy.thresholds.chain
    if xid != 45:
        yield Use(
            rule=f"xid.{xid}.caused_by",
            table="",
            says="an Xid 45 that names this Xid as its cause counts as this Xid",
        )
    yield Use(
        rule="burst",
        table="thresholds.toml",
        says=f"repeats less than {chain.burst_gap_s:g} s apart count once",
    )
    text = (
        f"a consequence if it follows an Xid at least as severe on the same GPU within {chain.window_s:g} s"
    )
    yield Use(rule="chain.*", table="thresholds.toml", says=text)
    if xid_row(policy, xid).fault == "app":
        yield Use(rule="application", table="", says="caused by applications: never moves a job on its own")
    elif xid not in policy.xids:
        yield Use(rule="unknown", table="", says="an unknown Xid is reported but never moves a job")
