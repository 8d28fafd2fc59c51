"""Saved queries (`Question`): SQL with a descriptive header, run on a time range and a set of nodes.

`questions/NAME.sql` begins with comments: `-- title:`, `subject:`, `meaning:`, `computed:`, `unknown:` and
`columns:` (then one line per column). Its single SELECT may use any view, and two tables defined here:

    subject   the rows of the view that the header's `subject` names, for the requested time and nodes, each
              with `scope` (the --by value) and its node's attributes at the time; rows of `node_spans` are
              clipped to the time range
    asked     one row: since_unix_s, until_unix_s, usd_per_gpu_h, price_note (null if one is set), slo_NAME
"""

import contextlib
import re
import time
from collections.abc import Mapping, Set
from datetime import UTC, datetime
from importlib.resources import files
from importlib.resources.abc import Traversable
from pathlib import Path

import msgspec

from gridagent.common import duration
from gridctl.common.decoding import decode
from gridctl.errors import ConfigError, UsageError
from gridctl.history import VIEWS, History
from gridctl.history.query.condition import condition
from gridctl.model.display.units import ASSUMED, ASSUMED_USD_PER_GPU_H
from gridctl.model.filter import parser as where
from gridctl.model.policy import Policy

#: Columns that results can be grouped by; the default is the whole fleet.
BY = ("node_class", "rack", "driver", "node")
#: The node's attributes at the time of a row: name in `subject` -> column of `node_spans`.
_NODE_ATTRIBUTES = {name: name for name in ("rack", "node_class", "nvlink_domain", "driver", "gpu_model")}
_NODE_ATTRIBUTES["node_gpus"] = "gpus"
#: Aggregated columns of `incidents`, which take longer to compute than all the others.
_AGGREGATED = frozenset(("findings", "decisions", "plans", "runs", "acked_unix_s"))
_WORD = re.compile(r"\w+")
#: Table references, which must not be mistaken for columns.
_TABLE = re.compile(r"(?<!\bdistinct )\b(?:from|join) \w+")
#: Syntax that selects all columns: a star other than a product or count(*), or FROM without SELECT.
_STAR = re.compile(r"(?:\bselect(?:\s+distinct)?|,|\.)\s*\*|(?:^|\()\s*from\b|\bcolumns\s*\(", re.IGNORECASE)
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,63}")
_HEADER = ("title", "subject", "meaning", "computed", "unknown", "columns")


class Question(msgspec.Struct, frozen=True, kw_only=True):
    """A saved query. Each description is one line."""

    name: str
    title: str
    meaning: str
    computed: str
    unknown: str
    columns: dict[str, str]  #: name -> meaning and unit
    view: str  #: the subject
    at: str  #: the view's time column; "" for `node_spans`
    sql: str
    source: str = "delivered"  #: or the path of the site's file


class QueryOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The time range, filter and grouping of a query."""

    until_unix_s: float
    since_unix_s: float = 0.0
    #: A filter (`gridctl.model.filter.parser`) on the columns of the subject and of its node.
    where: str = ""
    by: str = ""  #: one of `BY`, or "" for the whole fleet


def questions(site: Path) -> dict[str, Question]:
    """Return the built-in and the site's saved queries by name. Raises `ConfigError` for an invalid file."""
    found = {q.name: q for q in map(_load_builtin, (files(__package__) / "questions").iterdir())}
    for file in sorted(site.glob("*.sql")) if site.is_dir() else []:
        name = file.name.removesuffix(".sql")
        if name in found:
            raise ConfigError(f"{file}: {name} is the name of a built-in question; rename the file")
        try:
            found[name] = parse(name, decode(file.read_bytes()).replace("\r\n", "\n"), str(file))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{file}: {error}") from None
    return dict(sorted(found.items()))


def _load_builtin(file: Traversable) -> Question:
    return parse(file.name.removesuffix(".sql"), file.read_text(encoding="utf-8"))


def parse(name: str, text: str, source: str = "delivered") -> Question:
    """Parse a query file. Raises `ValueError` naming what the header is missing."""
    if not _NAME.fullmatch(name):
        raise ValueError(f"invalid question name {name!r}: use lowercase letters, digits and -")
    lines = text.splitlines()
    head = next((n for n, line in enumerate(lines) if not line.startswith("--")), len(lines))
    parts: dict[str, list[str]] = {}
    inside = ""
    for line in lines[:head]:
        word, _, rest = line[2:].strip().partition(":")
        if word in _HEADER and line.startswith(f"-- {word}:"):
            inside = word
            parts[inside] = [rest.strip()] if rest.strip() else []
        elif inside:
            parts[inside].append(line[2:].strip())
    if missing := [word for word in _HEADER if not parts.get(word)]:
        raise ValueError(f"the header is missing {', '.join(missing)}")
    view, _, at = " ".join(parts["subject"]).partition(" at ")
    if (
        view not in VIEWS
        or bool(at) == (view == "node_spans")
        or not at.replace("_", "a").isalnum() | (at == "")
    ):
        raise ValueError(f"invalid subject {view!r} at {at!r}: expected VIEW at TIME_COLUMN, or node_spans")
    columns = dict(line.partition(" ")[::2] for line in parts["columns"])
    texts = {word: " ".join(parts[word]) for word in ("title", "meaning", "computed", "unknown")}
    sql = "\n".join(lines[head:]).strip().rstrip(";")
    return Question(
        name=name,
        **texts,
        columns={column: meaning.strip() for column, meaning in columns.items()},
        view=view,
        at=at,
        sql=sql,
        source=source,
    )


def compose(history: History, question: Question, options: QueryOptions, policy: Policy) -> str:
    """Return the query as one SELECT for `History.query`. Raises `UsageError` for an invalid --where."""
    by = f"nullif({options.by}, '')" if options.by else "'fleet'"
    if options.by not in ("", *BY):
        raise UsageError(f"invalid --by {options.by}: choose from {', '.join(BY)}")
    chosen = f"\n    WHERE {expression(history, question, options)}" if options.where.strip() else ""
    known = ", ".join(f"{value} AS {name}" for name, value in _parameters(options, policy).items())
    if question.view == "node_spans":
        source = _spans()
    else:
        used = f"{question.sql}\n{chosen}"
        counted = question.view != "incidents" or _uses_columns(_AGGREGATED, used)
        view = question.view if counted else "incident_states"
        source = _rows(
            view, question.at, join_node=bool(options.by) or _uses_columns(_NODE_ATTRIBUTES.keys(), used)
        )
    return (
        f"WITH asked AS (\n    SELECT {known}\n), subject AS (\n    SELECT *, {by} AS scope\n"
        f"    FROM ({source}){chosen}\n)\nSELECT * FROM (\n{question.sql}\n)"
    )


def _parameters(options: QueryOptions, policy: Policy) -> Mapping[str, str]:
    price = policy.price_usd_per_gpu_h
    values = {
        "since_unix_s": options.since_unix_s,
        "until_unix_s": options.until_unix_s,
        "usd_per_gpu_h": price or ASSUMED_USD_PER_GPU_H,
        **{f"slo_{name}": value for name, value in msgspec.to_builtins(policy.slo).items()},
    }
    numbers = {name: f"{'NULL' if v is None else repr(float(v))}::DOUBLE" for name, v in values.items()}
    return numbers | {"price_note": "NULL::VARCHAR" if price else f"'{ASSUMED}'"}


def _spans() -> str:
    return """
        SELECT n.* REPLACE (greatest(n.from_unix_s, since_unix_s) AS from_unix_s,
                            least(coalesce(n.until_unix_s, a.until_unix_s), a.until_unix_s) AS until_unix_s)
        FROM node_spans n, asked a
        WHERE n.from_unix_s < a.until_unix_s AND coalesce(n.until_unix_s, a.until_unix_s) > a.since_unix_s"""


def _rows(view: str, at: str, *, join_node: bool) -> str:
    """Select the rows in the time range. `join_node` joins node attributes, as slow as most whole queries."""
    last = "coalesce(v.until_unix_s, a.until_unix_s)" if view == "exposures" else f"v.{at}"  # never hide one
    rows = f"""
        SELECT v.* FROM {view} v, asked a
        WHERE {last} >= a.since_unix_s AND v.{at} < a.until_unix_s"""
    if not join_node:
        return rows
    return f"""
        SELECT v.*, {", ".join(f"n.{c} AS {name}" for name, c in _NODE_ATTRIBUTES.items())}
        FROM ({rows}) v
        ASOF LEFT JOIN node_spans n ON v.node = n.node AND v.{at} >= n.from_unix_s"""


def _uses_columns(columns: Set[str], sql: str) -> bool:
    """Return whether `sql` may use one of `columns`, by name or through a star."""
    words = _WORD.findall(_TABLE.sub("", " ".join(sql.lower().split())))
    return not columns.isdisjoint(words) or _STAR.search(sql) is not None


def expression(history: History, question: Question, options: QueryOptions) -> str:
    """Translate --where into an SQL condition. Raises `WhereError` and `UsageError`.

    It may use the subject's columns and the node's attributes at the time. Ages are relative to
    `until_unix_s`.
    """
    types = _types(history, question.view)
    if question.view != "node_spans":
        spans = _types(history, "node_spans")
        types = {name: spans[column] for name, column in _NODE_ATTRIBUTES.items()} | types
    tree = where.parse(options.where, types).tree
    assert tree is not None, "the filter is empty"
    return condition(tree, types, options.until_unix_s)


def _types(history: History, view: str) -> dict[str, str]:
    return {name: kind for name, kind, *_ in history.query(f"DESCRIBE FROM {view}")[1]}


def parse_time(text: str, now_unix_s: float) -> float:
    """Parse --since or --until: a duration ago, or a date (UTC unless it has a zone).

    Raises `UsageError`.
    """
    with contextlib.suppress(ValueError):
        return now_unix_s - float(duration.parse_s(text.strip().removesuffix(" ago")))
    try:
        found = datetime.fromisoformat(text.strip())
    except ValueError:
        raise UsageError(
            f"invalid time {text[:40]!a}; examples: 7d, 1h30m, 2026-11-30, 2026-11-30T12:00+01:00"
        ) from None
    return (found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp()


def parse_options(since: str, until: str, where: str = "", by: str = "") -> QueryOptions:
    """Resolve the options relative to now. Raises `UsageError` for an invalid time or an empty range."""
    now_unix_s = time.time()
    begin = parse_time(since, now_unix_s) if since else 0.0
    end = parse_time(until, now_unix_s) if until else now_unix_s
    if begin >= end:
        raise UsageError("--since must be earlier than --until")
    return QueryOptions(since_unix_s=begin, until_unix_s=end, where=where, by=by)
