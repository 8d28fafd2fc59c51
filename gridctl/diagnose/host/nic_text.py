"""Parse port counters from perfquery, ibqueryerrors, ethtool -S, exporters and a grep of sysfs."""

import re
from collections.abc import Iterator

from gridagent.common.signals.values import number
from gridctl.diagnose.input.prefilter import form_of
from gridctl.diagnose.input.text import all_lines, contains_any, lines_with, sought_form, understood
from gridctl.model.health.diagnosis import InputText

Place = tuple[str, str, str]  #: host, device, port
Reading = tuple[Place, dict[str, float], bool | None]

_PERFQUERY = re.compile(
    r"\s*#? ?Port (?:extended )?counters: (?P<lid>Lid [0-9]{1,6}) port (?P<port>[0-9]{1,3})"
)
_DOTTED = re.compile(
    r"\s*(?P<name>[A-Za-z][A-Za-z0-9]{2,60}) ?:\.{0,60}(?P<value>(?:0x)?[0-9a-fA-F]{1,20})\s*"
)
_ETHTOOL = re.compile(r"\s*NIC statistics(?: for (?P<device>[\w.-]{1,64}))?:\s*")
_INDENTED = re.compile(r"\s+(?P<name>[a-z\[][\w\[\]:. -]{2,60}): (?P<value>[0-9]{1,20})\s*")
_SYSFS = re.compile(
    r"(?:(?P<host>[\w.-]{1,100}): ?)?/?sys/class/"
    r"(?:infiniband/(?P<device>[\w.-]{1,64})/ports/(?P<port>[0-9]{1,3})"
    r"|net/(?P<netdev>[\w.-]{1,64}))/(?:\w{1,20}/)?(?P<name>\w{1,60})[:= ] ?(?P<value>[^\n]{1,40})"
)
_QUERY_ERRORS = re.compile(
    r"\s*GUID (?P<guid>0x[0-9a-f]{4,16}) port (?P<port>[0-9]{1,3}|ALL):\s*(?P<rest>\[.*)"
)
_QUERIED = re.compile(r"\s*Errors for (?:0x[0-9a-f]{4,16} )?\".{0,200}\"\s*")
_BRACKET = re.compile(r"\[(?P<name>[A-Za-z]\w{2,60}) == (?P<value>[0-9]{1,20})\b")
_METRIC = re.compile(
    r"(?:node_)?(?:infiniband|ib|rdma|hw)_(?P<name>\w{3,80})\{(?P<labels>[^{}]{1,500})\} "
    r"(?P<value>[0-9.e+]{1,24})\b"
)
_LABEL = re.compile(r'(\w{1,30})="([^"]{0,100})"')
_WORDS = (
    "ounters: Lid",
    "NIC statistics",
    "sys/class/",
    "GUID ",
    "_infiniband_",
)
#: Prefilter patterns for the lines that begin a section, and for self-contained lines.
_HEAD_FORM = sought_form("|".join(map(form_of, ("ounters: Lid", "NIC statistics"))))
_SINGLE_FORM = sought_form(
    "|".join((*map(form_of, ("sys/class/", "GUID ", "Errors for ")), r"\n(?:no_)?(?:ininin|i|rm|hw)_\w*\{"))
)
_SINGLE_WORDS = ("sys/class/", "GUID ", "Errors for ", "{")
#: `ethtool -S` prints some thousand counters for the queues, before those of the link.
_NAMES_MAX = 16_384
_PLACES_MAX = 100_000
_UP = {"active": True, "armed": True, "up": True, "down": False}


def read_text(input_text: InputText) -> Iterator[Reading]:
    """Yield the port readings in a text; a repeated section is another reading."""
    if any(_begins(line) for line in lines_with(input_text, *_WORDS, form=_HEAD_FORM)):
        yield from _sections(input_text)
    single = next(lines_with(input_text, *_SINGLE_WORDS, form=_SINGLE_FORM), None)
    if single is not None and contains_any(input_text, *_WORDS):
        yield from _lines(input_text)


def _sections(input_text: InputText) -> Iterator[Reading]:
    """Parse tools that print a heading for each port, in input order."""
    sections: dict[str, tuple[Place, dict[str, float]]] = {}  #: host -> its open section
    for line in all_lines(input_text):
        if begun := _begins(line):
            if line.host in sections and sections[line.host][1]:
                yield *sections[line.host], None
            if line.host in sections or len(sections) < _PLACES_MAX:
                sections[line.host] = (line.host, *begun), {}
                understood(line)
        elif line.host in sections and (counter := _DOTTED.fullmatch(line) or _INDENTED.fullmatch(line)):
            counters = sections[line.host][1]
            if (value := _number(counter["value"])) is not None:
                understood(line)
                if len(counters) < _NAMES_MAX:
                    counters[counter["name"]] = value
    yield from ((place, counters, None) for place, counters in sections.values() if counters)


def _lines(input_text: InputText) -> Iterator[Reading]:
    """Parse tools that print a whole counter, or a whole port, on one line."""
    found: dict[Place, tuple[dict[str, float], list[bool]]] = {}
    for line in lines_with(input_text, *_SINGLE_WORDS, form=_SINGLE_FORM):
        if match := _SYSFS.match(line):
            _sysfs(found, match, line.host)
        elif match := _METRIC.match(line):
            _metric(found, match)
        elif match := _QUERY_ERRORS.match(line):
            counters = {m["name"]: float(m["value"]) for m in _BRACKET.finditer(match["rest"])}
            yield ("", f"GUID {match['guid']}", match["port"]), counters, None
        elif not _QUERIED.fullmatch(line):
            continue
        understood(line)
    for place, (values, states) in found.items():
        yield place, values, states[0] if states else None


def _begins(line: str) -> tuple[str, str] | None:
    """Parse a heading into the device and the port that it begins."""
    if match := _PERFQUERY.match(line):
        return match["lid"], match["port"]
    if match := _ETHTOOL.fullmatch(line):
        return match["device"] or "", ""
    return None


def _sysfs(found: dict[Place, tuple[dict[str, float], list[bool]]], match: re.Match[str], host: str) -> None:
    place = (match["host"] or host, match["device"] or match["netdev"], match["port"] or "")
    if place not in found and len(found) >= _PLACES_MAX:
        return
    values, states = found.setdefault(place, ({}, []))
    text = match["value"].strip()
    if match["name"] in ("state", "operstate"):
        state = _UP.get(text.rpartition(" ")[2].lower())
        if state is not None and not states:
            states.append(state)
    elif (value := _number(text)) is not None and len(values) < _NAMES_MAX:
        values[match["name"]] = value


def _metric(found: dict[Place, tuple[dict[str, float], list[bool]]], match: re.Match[str]) -> None:
    """Parse an exporter's line: node_infiniband_link_downed_total{device="mlx5_0",port="1"} 4."""
    labels = dict(_LABEL.findall(match["labels"]))
    host = labels.get("node") or labels.get("host") or labels.get("instance", "")
    place = (
        host,
        labels.get("device") or labels.get("hca") or labels.get("guid", ""),
        labels.get("port", ""),
    )
    if place not in found and len(found) >= _PLACES_MAX:
        return
    values, _ = found.setdefault(place, ({}, []))
    if (value := number(match["value"])) is not None and len(values) < _NAMES_MAX:
        values[match["name"].removesuffix("_total")] = value


def _number(text: str) -> float | None:
    if text.lower().startswith("0x"):
        try:
            return float(int(text, 16))
        except ValueError:
            return None
    return number(text)
