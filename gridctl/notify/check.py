"""Warn about patterns in notify.toml that match nothing, and routes that no incident can reach."""

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache

from gridagent.common.toml_file import did_you_mean
from gridctl.model.cluster import hostlist, name_patterns
from gridctl.model.health.findings import SEVERITIES
from gridctl.notify.config import Config, Route

#: In the hostlists of all routes. Checking them expands them; matching does not.
NAMED_MAX = 4 * hostlist.NAMES_MAX
#: Each route is compared with this many of the first ones.
_COMPARED_MAX = 200
#: Label -> every value that it can have. A label that is left out can have any.
Values = Mapping[str, Collection[str]]


def route_warnings(
    config: Config, values: Values, racks: Mapping[str, str], where: Callable[..., str]
) -> Iterator[str]:
    """Yield the warnings. `racks` is by node; `where` gives file and line of a key."""
    if config.receiver and not config.route:
        yield f"{where('receiver', 0)}: there is no [[route]], so no receiver is ever notified"
    named = 0
    for at, route in enumerate(config.route):
        named += sum(_count(word) for text in route.match.values() for word in name_patterns.split(text))
        if named > NAMED_MAX:
            yield f"{where('route', at, 'match')}: routes are not checked: they list over {NAMED_MAX:,} names"
            return
    for at, route in enumerate(config.route):
        possible = {
            **values,
            "severity": SEVERITIES[SEVERITIES.index(route.severity_min) :],
            "owner": {entry.owner for entry in config.owner},
        }
        what = f"route {route.name[:60]!a}"
        found = [
            f"{where('route', at, 'match', label)}: {what} {problem}"
            for label, patterns in route.match.items()
            if label in possible and (problem := _problem(label, patterns, possible[label]))
        ]
        yield from found
        earlier = config.route[: min(at, _COMPARED_MAX)]
        if first := next((other for other in earlier if _covers(other, route)), None):
            yield f"{where('route', at)}: {what} can match nothing: route {first.name!a} comes first"
        elif not found and _node_outside_rack(route, racks):
            yield f"{where('route', at, 'match')}: {what} can match nothing: its nodes are in other racks"


def _problem(label: str, patterns: str, possible: Collection[str]) -> str:
    missing, live = [], False
    for pattern in name_patterns.split(patterns):
        if not _any_match(pattern, possible):
            missing.append(pattern)
            continue
        live = True
        if unknown := set(_names(pattern)).difference(possible):
            missing.append(hostlist.compress(unknown))
    if not missing:
        return ""
    shown = ", ".join(missing)
    if len(shown) > 100:
        shown = shown[:100] + "..."
    what = f"no {label} matches {shown!a}"
    if label == "severity":
        advice = f"; its severity_min allows {', '.join(possible)}"
    elif label == "owner" and not possible:
        advice = "; define it in an [[owner]]"
    else:
        advice = "" if live and label in ("node", "rack") else did_you_mean(missing[0], possible)
    return f"matches less than it names: {what}{advice}" if live else f"can match nothing: {what}{advice}"


def _any_match(pattern: str, possible: Collection[str]) -> bool:
    if pattern in possible or any(name in possible for name in _names(pattern)):
        return True
    return any(mark in pattern for mark in "*?[") and any(
        name_patterns.matches(pattern, value) for value in ("", *possible)
    )


def _count(pattern: str) -> int:
    try:
        return hostlist.count(pattern)
    except ValueError as error:
        return NAMED_MAX + 1 if isinstance(error, hostlist.TooLarge) else 1


@lru_cache(maxsize=4)
def _names(pattern: str) -> list[str]:
    """Return the names of a hostlist with ranges; none for other patterns."""
    inside = pattern.partition("[")[2].partition("]")[0]
    try:
        return hostlist.expand(pattern) if inside and not inside.isdecimal() else []
    except ValueError:
        return []


def _covers(earlier: Route, later: Route) -> bool:
    """Return whether `earlier` certainly takes every incident that `later` would."""
    floor = SEVERITIES.index(later.severity_min)
    severities = [s for s in SEVERITIES[floor:] if name_patterns.matches(later.match.get("severity", "*"), s)]
    if not severities or SEVERITIES.index(earlier.severity_min) > SEVERITIES.index(severities[0]):
        return False
    return all(_includes(patterns, later.match.get(label, "*")) for label, patterns in earlier.match.items())


def _includes(wide: str, narrow: str) -> bool:
    words = name_patterns.split(wide)
    return "*" in words or all(
        pattern in words
        or all(
            not any(mark in name for mark in "*?[") and name_patterns.matches(wide, name)
            for name in _names(pattern) or [pattern]
        )
        for pattern in name_patterns.split(narrow)
    )


def _node_outside_rack(route: Route, racks: Mapping[str, str]) -> bool:
    if not (racks and {"node", "rack"} <= route.match.keys()):
        return False
    return not any(
        name_patterns.matches(route.match["node"], node) and name_patterns.matches(route.match["rack"], rack)
        for node, rack in racks.items()
    )
