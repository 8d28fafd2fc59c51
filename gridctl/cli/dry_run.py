"""Format the calls of a dry run."""

from collections.abc import Sequence

from gridctl.cli.output import Column
from gridctl.cli.page import Page, to_full_builtins
from gridctl.common.cells import flatten
from gridctl.model.plans import DryCall

CALLS = (
    Column("step", lambda c: c.step),
    Column("when", lambda c: c.when),
    Column("method", lambda c: c.method),
    Column("url", lambda c: c.url),
    Column("kind", lambda c: c.kind),
    Column("args", lambda c: c.args),
)
CALLS_SHOWN = (
    *CALLS[:2],
    Column("call", lambda c: " ".join(filter(None, (c.method, c.url, c.kind, flatten(c.args)))), wraps=True),
)


def calls_page(calls: Sequence[DryCall]) -> Page:
    """Return a page with one row per call, in order."""
    return Page(
        data=[to_full_builtins(call) for call in calls], columns=CALLS, items=calls, shown=CALLS_SHOWN
    )
