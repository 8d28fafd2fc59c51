"""What global keys do to the visible view, if it is of a kind that they apply to."""

from collections.abc import Callable
from typing import Any, NamedTuple


class Local(NamedTuple):
    """An operation on the views that have the attribute `needs`."""

    needs: str
    why_not: str  #: shown in the other views
    run: Callable[[Any], object]


def _toggle(flag: str) -> Callable[[Any], None]:
    return lambda view: setattr(view.table, flag, not getattr(view.table, flag))


LOCAL = {
    "filter": Local("filter", "only lists can be filtered", lambda view: view.app.action_type("/")),
    "sort": Local("sort_on", "only lists can be sorted", lambda view: view.sort_on(1)),
    "sort_before": Local("sort_on", "only lists can be sorted", lambda view: view.sort_on(-1)),
    "wide": Local("table", "only lists have columns", _toggle("wide")),
    "freeze": Local("table", "only lists have a row order to freeze", _toggle("frozen")),
    "faults": Local(
        "toggle_faults", "only the nodes view can hide healthy rows", lambda view: view.toggle_faults()
    ),
    "mode": Local("colour_by", "only maps have colour modes", lambda view: view.colour_by("")),
}
