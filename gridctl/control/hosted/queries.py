"""SQL, saved queries and the list of actions."""

import signal
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from gridctl.config.files import load_policy, load_tenants
from gridctl.control.hosted.calls import hosted
from gridctl.control.hosted.journal import journal_of
from gridctl.errors import UsageError
from gridctl.finops.price import priced_policy
from gridctl.history import History, HistoryError
from gridctl.history.audit.actions import ActionFilter, list_actions
from gridctl.history.query import ask as saved
from gridctl.history.query import schema as views
from gridctl.history.query.row_file import write_rows
from gridctl.home import Home

#: Longest single wait: a Ctrl-C that arrives just before a wait is only handled after it.
POLL_S = 0.2

#: Column names, and rows of the types that JSON has.
Rows = tuple[list[str], list[list[Any]]]


class Answer(msgspec.Struct, frozen=True):
    """A saved query as it was asked. `rows` is None if it was not run."""

    question: saved.Question
    scope: saved.QueryOptions
    sql: str
    rows: Rows | None


def open_history(home: Home) -> History:
    """Return the home's history. Raises `ConfigError` if no controller has ever run there."""
    journal_of(home)
    whole = History.of(home, load_policy(home).history)
    if not home.tenant:
        return whole
    from gridctl.history.query.limited import LimitedHistory
    from gridctl.journal.tenant_share import TenantShare

    return LimitedHistory(whole, TenantShare(home.tenant, load_tenants(home)))


@hosted
def questions(home: Home) -> list[saved.Question]:
    """Return the built-in and the site's saved queries."""
    return list(saved.questions(home.questions).values())


@hosted
def ask(home: Home, name: str, period: tuple[str, str], where: str, by: str, *, run: bool) -> Answer:
    """Compose a saved query, and run it if `run`. `period` is --since and --until, by this host's clock."""
    known = saved.questions(home.questions)
    if name not in known:
        raise UsageError(f"unknown question {name!a}; `gridctl ask` lists them")
    scope, history = saved.parse_options(*period, where, by), open_history(home)
    sql = saved.compose(history, known[name], scope, priced_policy(home))
    return Answer(known[name], scope, sql, _query(history, sql, None) if run else None)


@hosted
def select(home: Home, sql: str, rows_max: int | None) -> Rows:
    """Run one SELECT on the history's views."""
    return _query(open_history(home), sql, rows_max)


@hosted
def export(home: Home, sql: str, out: Path) -> int:
    """Write all rows of one SELECT to a CSV or JSON file, and return their number."""
    with open_history(home).streamed(sql) as (names, rows):
        return write_rows(out, _unique(names), map(_to_builtin, rows))


@hosted
def schema(home: Home) -> list[views.ViewColumn]:
    """Return the columns of all views."""
    return views.schema(open_history(replace(home, tenant="")))  # no rows, so none need copying


@hosted
def actions(home: Home, wanted: ActionFilter) -> list[dict[str, Any]]:
    """Return who did what, oldest first."""
    from gridctl.trust import people

    return list_actions(open_history(home), wanted, people.aliases(home.trust))


def _query(history: History, sql: str, rows_max: int | None) -> Rows:
    """Run `sql`; return unique column names and the rows. Raises `HistoryError` with the SQL position."""

    try:
        with ThreadPoolExecutor(1) as executor:  # DuckDB itself would not notice Ctrl-C
            before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
            future = executor.submit(history.query, sql, rows_max)
            try:
                signal.pthread_sigmask(signal.SIG_SETMASK, before)  # only here can Ctrl-C cancel the query
                while not wait([future], timeout=POLL_S).done:
                    pass
                names, rows = future.result()
            except KeyboardInterrupt:
                # A second Ctrl-C would leave this loop before the query has ended.
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                while not future.cancel() and not future.done():
                    history.interrupt()  # repeatedly: the query may not have started yet
                    wait([future], timeout=0.05)
                raise
    except HistoryError as error:
        message, _, where = str(error).partition("\n")
        shown = HistoryError(message)
        shown.add_note(where.strip("\n"))
        raise shown from None
    return _unique(names), [_to_builtin(row) for row in rows]


def _unique(names: list[str]) -> list[str]:
    columns: list[str] = []
    for name in names:
        number = 2
        unique = name
        while unique in columns:
            unique, number = f"{name}_{number}", number + 1
        columns.append(unique)
    return columns


def _to_builtin(value: Any) -> Any:
    """Convert a DuckDB value to JSON and YAML types; nan and inf become strings."""
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, float):
        return value if value - value == 0 else str(value)
    if isinstance(value, list | tuple):
        return [_to_builtin(item) for item in value]
    if isinstance(value, dict):
        return {str(key): _to_builtin(item) for key, item in value.items()}
    return value.hex() if isinstance(value, bytes) else str(value)
