"""`gridctl ask` and `gridctl sql`: queries on the history. They need no controller."""

import enum
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gridagent.common.plural import plural
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns, emit, escape, print_notice
from gridctl.cli.page import Output, Page, listing, local_time, present, to_full_builtins
from gridctl.common.cells import flatten
from gridctl.errors import UsageError
from gridctl.model.display.units import duration

if TYPE_CHECKING:
    from gridctl.history.query.ask import QueryOptions, Question
    from gridctl.history.query.schema import ViewColumn

#: Default row limit, so that a large result is not printed by accident.
DEFAULT_LIMIT = 1000

QUESTIONS = (
    Column("question", lambda q: q.name),
    Column("title", lambda q: q.title),
    Column("from", lambda q: q.source),
    Column("meaning", lambda q: q.meaning, wraps=True),
)
SCHEMA = (
    *attribute_columns("view", "column", "type"),
    Column("meaning", lambda c: c.meaning, wraps=True),
)


class By(enum.StrEnum):
    """Columns that results can be grouped by."""

    node_class = "node_class"
    rack = "rack"
    driver = "driver"
    node = "node"


def ask(
    context: typer.Context,
    question: Annotated[str, typer.Argument(help="Run this query; omit it to list all queries.")] = "",
    since: Annotated[str, typer.Option(help="Start at this time: 7d, 12h, or a date (default UTC).")] = "",
    until: Annotated[str, typer.Option(help="End at this time; same format as --since.")] = "",
    where: Annotated[
        str, typer.Option(metavar="EXPR", help="Use only matching rows, e.g. 'rack=r1 & kind~=gpu'.")
    ] = "",
    by: Annotated[By | None, typer.Option(help="Group the results by this column.")] = None,
    explain: Annotated[
        bool, typer.Option("--explain", help="Print the query's meaning and SQL; do not run it.")
    ] = False,
    output: Output = Format.table,
) -> None:
    """Run a saved query on the history.

    Unknown values are null, and a note says why. To add your own queries, put *.sql files in the
    `questions` directory of the home, with a header like that of the built-in ones.
    """
    from gridctl.control.hosted import queries

    home = Console.of(context).home
    if not question:
        present(listing(queries.questions(home), QUESTIONS, ""), output)
        return
    found = queries.ask(home, question, (since, until), where, by.value if by else "", run=not explain)
    if found.rows is None:
        _explain(found.question, found.sql, output)
    else:
        present(_result_page(found.question, found.scope, *found.rows), output)


def sql(
    context: typer.Context,
    query: Annotated[
        str, typer.Argument(metavar="SELECT", help="Run this SELECT; with - or none, read it from stdin.")
    ] = "-",
    limit: Annotated[
        int, typer.Option(min=0, help="Print at most this many rows; 0 prints all.")
    ] = DEFAULT_LIMIT,
    schema: Annotated[
        bool, typer.Option("--schema", help="List the columns and units of all views, or the named one.")
    ] = False,
    output: Output = Format.table,
) -> None:
    """Run one SELECT on the history; changes nothing.

    The query can read only the history's views.
    """
    from gridctl.control.hosted import queries

    home = Console.of(context).home
    if schema:
        present(_schema(queries.schema(home), query), output)
        return
    if query == "-":
        if sys.stdin.isatty():
            raise UsageError("no query given; pass a SELECT as an argument or on stdin")
        query = sys.stdin.read()
    columns, rows = queries.select(home, query, limit + 1 if limit else None)
    more = bool(limit) and len(rows) > limit
    present(_table(columns, rows[:limit] if more else rows), output)
    if more:
        print_notice(f"output truncated to the first {plural(limit, 'row')}; --limit 0 prints all")


def _table(names: Sequence[str], rows: Sequence[list[Any]]) -> Page:
    items = [dict(zip(names, row, strict=True)) for row in rows]
    return Page(data=items, columns=[_column(name) for name in names], items=items, empty="no rows")


def _result_page(
    question: "Question", scope: "QueryOptions", names: list[str], rows: list[list[Any]]
) -> Page:
    page = _table(names, rows)
    data = {
        "question": question.name,
        **to_full_builtins(question),
        **to_full_builtins(scope),
        "rows": page.data,
    }
    del data["name"], data["sql"], data["view"], data["at"]
    began = local_time(scope.since_unix_s) if scope.since_unix_s else "the beginning"
    facts = [("question", question.title), ("period", f"{began} to {local_time(scope.until_unix_s)}")]
    facts += [("where", scope.where), ("limitations", question.unknown)]
    shown = [_column(name, _show(name)) for name in names]
    return Page(
        data=data, columns=page.columns, items=page.items, facts=facts, shown=shown, empty="no matching data"
    )


def _column(name: str, show: Callable[[Any], str] | None = None) -> Column:
    return Column(name, lambda row: row[name], show, wraps=name == "note")


def _show(name: str) -> Callable[[Any], str] | None:
    """Return the table formatter for a result column, chosen by its unit suffix."""
    if name.endswith("_unix_s"):
        return lambda value: "" if value is None else local_time(value)
    if name.endswith("_s"):
        return lambda value: "" if value is None else duration(value)
    return lambda value: _rounded(value) if isinstance(value, float) else str(flatten(value))


def _rounded(value: float) -> str:
    """Return four significant digits, or a larger number in full: `11520` reads better than `1.152e+04`."""
    return f"{value:.0f}" if 1e3 <= abs(value) < 1e15 else f"{value:.4g}"


def _explain(question: "Question", sql: str, output: Format) -> None:
    data = {**to_full_builtins(question), "sql": sql}
    if not output.is_table:
        present(Page(data=data, columns=[_column("sql")], items=[{"sql": sql}]), output)
        return
    texts = [question.title, *(f"{word}: {data[word]}" for word in ("meaning", "computed", "unknown"))]
    texts += [f"  {name}: {meaning}" for name, meaning in question.columns.items()]
    emit(
        "".join(f"-- {escape(text)}\n" for text in texts)
        + "".join(f"{escape(line)}\n" for line in sql.splitlines())
    )


def _schema(found: "list[ViewColumn]", view: str) -> Page:
    chosen = [column for column in found if view in ("-", column.view)]
    if not chosen:
        raise UsageError(f"unknown view {view!a}; available: {', '.join(sorted({c.view for c in found}))}")
    return listing(chosen, SCHEMA, "")
