"""The fields of the planner, and the terms that their texts stand for. Pure."""

from collections.abc import Mapping
from operator import attrgetter
from typing import Any

from gridctl.actions.maintenance import WORKS, parse_s
from gridctl.actions.verb import Param
from gridctl.errors import Refused, UsageError
from gridctl.model.cluster import hostlist
from gridctl.model.display.live import FleetPicture, NodeRow, steady
from gridctl.model.filter.parser import parse
from gridctl.model.fleet import join_names
from gridctl.model.maintenance import Terms
from gridctl.runbook.maintenance_window import window
from gridctl.tui.views import columns
from gridctl.tui.widgets.filtering import Search


def _limit(text: str) -> int:
    if not (text.isdecimal() and len(text) <= 6 and int(text)):
        raise ValueError("expected a whole number from 1 to 999999")
    return int(text)


#: Each field, named as in `Terms`, with its explanation.
FIELDS = {
    Param(
        "nodes", "nodes", "--nodes", required=False
    ): "Type a hostlist such as gpu[001-032], a filter such as /rack=r1, or / for all."
    " Empty: only the work that the watchdog has deferred.",
    Param(
        "window", "window", "--window"
    ): "When: now+4h, Sat 02:00-06:00 Europe/Berlin, or 2027-01-09 22:00-04:00 UTC.",
    Param("work", "work", "--work", choices=tuple(WORKS)): f"One of {', '.join(WORKS)}.",
    Param("work_s", "work takes", "--takes", parse=parse_s): "The expected time per node, without the test.",
    Param("soak_s", "test takes", "--soak", parse=parse_s): "The time under load before a node returns.",
    Param(
        "max_parallel", "nodes at a time", "--max-parallel", parse=_limit
    ): "The most nodes out of service at once.",
    Param(
        "per_rack", "per rack", "--per-rack", parse=_limit
    ): "The most nodes of one rack out of service at once.",
    Param(
        "checkpoint_age_s", "checkpoint age", "--checkpoint-age", parse=parse_s
    ): "A job is touched only if it has a checkpoint this recent. 0s: none is needed.",
    Param.flag(
        "deferred", "deferred work", "--deferred"
    ): "yes: also reboot or quarantine the nodes whose faults the watchdog has deferred.",
}
#: What replanning keeps.
FIXED = ("nodes", "work", "deferred")
DEFAULTS = Terms(window="now+4h")


def texts_of(terms: Terms) -> dict[str, str]:
    """Return the text of each field."""
    values = {field.name: getattr(terms, field.name) for field in FIELDS}
    texts = {name: _duration(value) if name.endswith("_s") else str(value) for name, value in values.items()}
    return texts | {"deferred": "yes" if terms.deferred else "no"}


def _duration(time_s: float) -> str:
    for unit, unit_s in (("h", 3600), ("m", 60)):
        if time_s and not time_s % unit_s:
            return f"{time_s / unit_s:.0f}{unit}"
    return f"{time_s:f}".rstrip("0").rstrip(".") + "s"


def read(texts: Mapping[str, str], picture: FleetPicture) -> tuple[Terms, dict[str, str]]:
    """Return the terms of the valid fields, and what is wrong with each of the others."""
    values: dict[str, Any] = {}
    problems = {}
    for field in FIELDS:
        try:
            value = field.read(texts[field.name].strip())
            if field.name == "nodes":
                value = hostlist.compress(_nodes(value or "", picture))
            elif field.name == "window":
                window(value, picture.t_unix_s)
            values[field.name] = value
        except (UsageError, Refused, ValueError) as error:
            problems[field.name] = str(error)
    return Terms(**values), problems


def _nodes(text: str, picture: FleetPicture) -> list[str]:
    if not text.startswith("/"):
        names = hostlist.expand(text)
        if unknown := set(names) - picture.nodes.keys():
            raise UsageError(f"the fleet has no node {join_names(unknown)}; a filter starts with /")
        return names
    search: Search[NodeRow] = Search(columns.NODES, attrgetter("name"), steady)
    fits = search.test(parse(text[1:], [column.key for column in columns.NODES]), lambda: picture.t_unix_s)
    if not (names := [name for name, row in picture.nodes.items() if fits(row)]):
        raise UsageError("no node matches the filter")
    return names


def cli_command(terms: Terms, replaces: str) -> str:
    """Return the command that makes the same plan."""
    texts, defaults = texts_of(terms), texts_of(Terms())
    given = [f for f in FIELDS if (f.name not in FIXED if replaces else texts[f.name] != defaults[f.name])]
    words = [word for field in given for word in field.words(texts[field.name])]
    if not (terms.deferred or replaces):
        words.append("--no-deferred")
    return " ".join(["gridctl maintain", f"replan {replaces}" if replaces else "plan", *words])
