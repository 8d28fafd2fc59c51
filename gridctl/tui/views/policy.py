"""The policy view: the rules in force and their origin, from detection's tables and policy.toml."""

import re
from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridctl.errors import GridctlError
from gridctl.model.display.live import FleetPicture
from gridctl.model.policy import Policy
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.tui.data.feed import in_thread
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.lists import ListView
from gridctl.tui.widgets.table import Column

SITE = "policy.toml"
ROLLOUT = "rollout"
_TONES = {"warning": "warn", "critical": "bad", "fatal": "bad"}


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """A rule of a table, or a setting of policy.toml (`kind` "setting")."""

    rule: str
    kind: str
    severity: str = ""
    action: str = ""
    preempt: str = ""
    when: str = ""
    table: str = ""  #: policy.toml: set by the site
    meaning: str = ""


def rows(policy: Policy) -> Iterator[Row]:
    """Yield the site's settings and rules first, then the built-in ones."""
    # Lazy: these import the parsers, which would add 40 ms to the console's start.
    from gridctl.config.files import detect_policy
    from gridctl.rules.listing import all_rows

    settings = list(_settings("", policy))
    rules = [
        Row(
            rule=entry.rule,
            kind=entry.kind,
            severity=entry.severity,
            action=entry.action,
            preempt=entry.preempt,
            when=entry.when,
            table=entry.table,
            meaning=f"{entry.meaning} [{entry.source}]",
        )
        for entry in all_rows(detect_policy(policy))
    ]
    yield from sorted([*settings, *rules], key=lambda row: (row.table != SITE, row.kind != "setting"))


def _rollout_rows(status: RolloutStatus | None) -> Iterator[Row]:
    """Yield the stage and the count of each rollback criterion; nothing without a rollout."""
    if status is None or not (status.stage or status.state == "disarmed"):
        return
    severity = "warning" if status.state == "disarmed" else ""
    meaning = f"{status.state}: {status.why or status.scope}"
    yield Row(rule=f"stage {status.stage or 'none'}", kind=ROLLOUT, severity=severity, meaning=meaning)
    for found in status.criteria:
        counts = f"{found.count} of {plural(len(status.swaps), 'swap')}, {found.allowed} allowed"
        yield Row(
            rule=found.name,
            kind=ROLLOUT,
            severity="warning" if found.count > found.allowed else "",
            meaning="; ".join([counts, *found.evidence]),
        )


def _problem(number: int, text: str) -> Row:
    """Return the row of a problem in a file of the home, without the home's path, which would fill it."""
    return Row(
        rule=f"problem {number}",
        kind="configuration",
        severity="warning",
        meaning=re.sub(r"^/\S*/", "", text),
    )


def _settings(head: str, configured: msgspec.Struct) -> Iterator[Row]:
    for field in msgspec.structs.fields(configured):
        name, value = field.name, getattr(configured, field.name)
        default = None if field.default is msgspec.NODEFAULT else field.default
        if field.default_factory is not msgspec.NODEFAULT:
            default = field.default_factory()
        if isinstance(value, msgspec.Struct):
            yield from _settings(f"{head}{name}.", value)
        elif name != "xid":
            differs = "" if value == default else f" (default: {_word(default)})"
            yield Row(
                rule=f"{head}{name}",
                kind="setting",
                table=SITE if differs else "delivered",
                meaning=f"{_word(value)}{differs}",
            )


def _word(value: Any) -> str:
    if value is None:
        return "none"
    if isinstance(value, list):
        return ", ".join(str(getattr(item, "name", item)) for item in value) or "none"
    return {True: "yes", False: "no"}[value] if isinstance(value, bool) else str(value) or "none"


COLUMNS: tuple[Column[Row], ...] = (
    Column("rule", "RULE", lambda r: r.rule, column_width=30, pinned=True),
    Column("meaning", "VALUE OR MEANING", lambda r: r.meaning, column_width=30, share=1,
           tone=lambda r: "accent" if r.table == SITE else ""),
    Column("severity", "SEVERITY", lambda r: r.severity, lambda t: t or "-", column_width=8,
           tone=lambda r: _TONES.get(r.severity, "")),
    Column("action", "ACTION", lambda r: r.action, lambda t: t or "-", column_width=14),
    Column("preempt", "MOVES", lambda r: r.preempt, lambda t: t or "-", column_width=8),
    Column("when", "WHEN", lambda r: r.when, lambda t: t or "-", column_width=9, wide=True),
    Column("table", "BY", lambda r: r.table, lambda t: t or "-", column_width=12,
           tone=lambda r: "accent" if r.table == SITE else ""),
    Column("kind", "KIND", lambda r: r.kind, column_width=16),
)  # fmt: skip


def _read_files(preferences: Preferences) -> tuple[list[Row], GridctlError | None]:
    """Return the rows of the problems and the policy, and why the policy's are missing, if they are."""
    found = [_problem(number, text) for number, text in enumerate(preferences.problems(), 1)]
    try:
        return [*found, *rows(preferences.policy())], None
    except GridctlError as error:
        return found, error


class PolicyView(ListView):
    """The rollout, live; the problems in the home's files and the policy, read when the view is opened."""

    name, command, shown = "policy", "gridctl policy list", COLUMNS
    key = staticmethod(lambda row: f"{row.table} {row.rule} {row.kind}")
    _from_files: tuple[Row, ...] = ()

    def apply_change(self, change: Change) -> None:
        if self.is_current and (change.whole or change.now.rollout != change.before.rollout):
            self.table.show(self._rows(change.now))

    def subject(self) -> Subject | None:
        row = self.row()
        return Subject("fleet", "fleet") if row and row.kind == ROLLOUT else None

    def open(self, about: str) -> None:
        self.table.show(self._rows(self.picture))
        # Under a context the files are on another machine, and keys must not wait for it.
        in_thread(self.app, partial(_read_files, self.console.preferences), self._show_files, self._report)

    def _report(self, error: GridctlError) -> None:
        if self.is_current:
            self.console.say(str(error))

    def _show_files(self, read: tuple[list[Row], GridctlError | None]) -> None:
        found, error = read
        if error:
            self._report(error)
        self._from_files = tuple(found) or self._from_files
        self.table.show(self._rows(self.picture))

    def opened(self, row: Row) -> None:
        self.console.say(f"{row.rule}: {row.meaning}")

    def _rows(self, picture: FleetPicture) -> list[Any]:
        return [*_rollout_rows(picture.rollout), *self._from_files]

    def _is_stale(self, row: Any) -> bool:
        return row.kind == ROLLOUT and super()._is_stale(row)
