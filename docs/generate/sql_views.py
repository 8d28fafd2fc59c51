"""The history's views and saved queries, from the comments in their SQL."""

from pathlib import Path

from source import prose, table

from gridctl.history import VIEWS
from gridctl.history.query.ask import Question, questions
from gridctl.history.query.schema import meanings

_PAGE = """\
# SQL views and saved queries

`gridctl sql` reads the views, and `gridctl ask` runs the [saved queries](#saved-queries): see
[the history](../operate/history.md). A name's suffix gives its unit: `_unix_s` seconds since 1970 UTC, `_s`
seconds, `_ms` milliseconds, `_h` hours, `_bytes` bytes. Unknown values are null.

## Views

{views}

## Saved queries

{questions}
"""


def page() -> str:
    described = meanings()
    return _PAGE.format(
        views="\n\n".join(_section(view, [described[view][0]], described[view][1]) for view in VIEWS),
        questions="\n\n".join(map(_question, questions(Path()).values())),
    )


def _question(one: Question) -> str:
    about = [one.title, f"{one.meaning} {one.computed}", f"Limitations: {one.unknown}"]
    return _section(one.name, about, one.columns)


def _section(name: str, paragraphs: list[str], columns: dict[str, str]) -> str:
    rows = ((f"`{column}`", prose(text)) for column, text in columns.items())
    return "\n\n".join([f"### {name}", *map(prose, paragraphs), table("Column | Meaning", rows)])
