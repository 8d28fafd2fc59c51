"""Diagnose the event log and the sensors of a BMC: `ipmitool sel list|elist`, `sdr [elist]` and `sensor`.

FreeIPMI's `ipmi-sel` prints the same log.

The names of events are those of the IPMI 2.0 specification, tables 42-2 and 42-3. The log outlives repairs,
so events long before its newest entry are history. A condition ends when it is deasserted; an error does not.
"""

import re
from collections.abc import Iterator, Sequence
from datetime import date

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.input.text import blocks, lines_with, sought, understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import rule
from gridctl.rules.hardware import hardware

_WORDS = sought(
    "| Asserted", "| Deasserted", ",Asserted", "| OEM record", "SEL has no entries", " degrees C", " RPM",
    "| discrete", " Volts", " Watts", "h | ok ", "| Event",
)  # fmt: skip
_FREEIPMI_HEAD = re.compile(
    r"ID \| Date \| Time \| Name \| Type(?: \| State)?(?: \| Event Direction)? \| Event"
)
_FREEIPMI_DATE = re.compile(r"(?P<month>[A-Z][a-z]{2})-(?P<day>[0-9]{2})-(?P<year>[0-9]{4})|PostInit")
_MONTHS = "JanFebMarAprMayJunJulAugSepOctNovDec"
_RECORD_ID = re.compile(r"[0-9a-f]{1,4}")
_DATE = re.compile(r"([0-9]{1,4})([/.-])([0-9]{1,2})[/.-]([0-9]{1,4})")
#: Rule ("" for routine) and a pattern of "sensor | event" in lower case. The first match counts.
_PATTERNS = (
    ("", r"predictive failure deasserted|state deasserted|limit not exceeded|fully redundant|to ok"),
    ("edac.uncorrected", r"uncorrectable (?:ecc|memory)"),
    ("edac.uncorrected", r"^memory.*\| (?:parity|memory scrub failed|memory device disabled)"),
    ("edac.corrected_many", r"correctable (?:ecc logging limit|memory error logging disabled)"),
    ("edac.corrected", r"correctable (?:ecc|memory)"),
    ("host.machine_check", r"\bierr\b|caterr|uncorrectable (?:machine check|cpu)|\| frb[123]"),
    ("pcie.uncorrected", r"bus (?:fatal|uncorrectable)|pci [ps]err"),
    ("pcie.corrected", r"bus correctable|pcie cor sensor"),
    ("cpu.hot", r"^processor.*\| (?:thermal trip|throttled)|^temp.*(?:cpu|proc).*\| upper (?:crit|non-rec)"),
    ("bmc.cooling", r"thermal trip|overtemperature|^temp.*\| upper (?:crit|non-rec)"),
    ("bmc.cooling", r"^(?:fan|cooling).*\| .*(?:(?:lower|to) (?:crit|non-rec)|redundancy (?:lost|deg)|fail)"),
    ("bmc.power", r"ac lost|ac out-of-range|^(?:power|ps).*\| .*(?:failure|redundancy (?:lost|deg)|non-red)"),
    ("bmc.power", r"^(?:voltage|current|power).*\| (?:upper|lower) (?:crit|non-rec)"),
    ("bmc.drive", r"drive fault|in failed array|^drive.*predictive failure"),
    ("bmc.unknown", r"^(?:critical int|memory|processor).*\| $"),
    ("", r"non-critical going|log area reset|presence detected|present|device (?:installed|enabled|absent)"),
    ("", r"^(?:system (?:boot|acpi)|os boot|boot|button|physical sec|session|version ch|oem record)"),
    ("", r"boot event|clock sync|system reconfigured|pef action|graceful|power off/down|power cycle|\| $"),
    ("", r"transition to (?:running|idle|active|on line|power off)|\| connected|log almost full"),
    ("", r"^system firmware(?! error).*\| (?!.*(?:error|fail|no usable|unrecover))"),
)
_EVENTS = tuple((re.compile(pattern), name) for name, pattern in _PATTERNS)
#: What has happened stays so when the BMC deasserts it at the next boot.
_ERRORS = ("edac.", "host.machine_check", "pcie.")
_UNKNOWN = "bmc.unknown"
#: A condition that came this often is reported even if it has ended.
_RECURRING = 3
_STATUS = re.compile(r"ok|ns|na|[lu]?(?:nc|cr|nr)|0x[0-9a-f]{4}")
_SENSOR_TYPES = (
    ("degrees", "temperature"),
    ("rpm", "fan"),
    ("volts", "voltage"),
    ("amps", "current"),
    ("watts", "power"),
)
_SUPPLY = re.compile(r"psu?[ _]?[0-9]{0,2}[ _]status", re.IGNORECASE)
#: Of a power supply's states: failure, predictive failure, input lost.
_SUPPLY_FAULT_BITS = 0x0E
_FIRST_BYTE = re.compile(r"0x[0-9a-f]{2}")


class _Entry(msgspec.Struct):
    sensor: str
    event: str
    line: str
    asserted: bool = True
    logged: tuple[int, int, int] | None = None  #: year, month, day; the last two may be swapped


def bmc(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose each node's event log and sensors."""
    entries: dict[str, list[_Entry]] = {}
    for input_text in inputs:
        if all(_entries(line) is None for line in lines_with(input_text, *_WORDS)):
            continue  # a log that only mentions one of the words
        for block in blocks(input_text, *_WORDS):
            for line in block.lines:
                if (read := _entries(line)) is not None:
                    understood(line)
                    entries.setdefault(block.host, []).extend(read)
    for host, own in entries.items():
        yield from _findings(host, own)


def _entries(line: str) -> list[_Entry] | None:
    """Return what a row of any of the tables reports; None for another line."""
    if line.strip() == "SEL has no entries":
        return []
    cells = [cell.strip() for cell in line.split("|" if "|" in line else ",")]
    text = " | ".join(cells)
    if _FREEIPMI_HEAD.fullmatch(text):
        return []
    if len(cells) >= 6 and cells[0].isdecimal() and (on := _FREEIPMI_DATE.fullmatch(cells[1])):
        logged = (int(on["year"]), _MONTHS.find(on["month"]) // 3 + 1, int(on["day"])) if on["year"] else None
        event = cells[-1].partition(" ; ")[0]
        return [_Entry(f"{cells[4]} {cells[3]}", event, text, "Deassertion Event" not in cells, logged)]
    direction = next((at for at, cell in enumerate(cells) if cell in ("Asserted", "Deasserted")), 0)
    if direction >= 2 and (_RECORD_ID.fullmatch(cells[0]) or _DATE.fullmatch(cells[0])):
        sensor, event = cells[direction - 2 : direction]
        return [_Entry(sensor, event, text, cells[direction] == "Asserted", _logged(cells[:2]))]
    if len(cells) >= 4 and _RECORD_ID.fullmatch(cells[0]) and cells[3].startswith("OEM record"):
        return [_Entry(cells[3], "", text, logged=_logged(cells[:2]))]
    if "|" not in line or not cells[0]:
        return None
    if len(cells) == 3:  # sdr
        return _sensor(cells[0], cells[1], cells[2], text)
    if len(cells) == 5 and cells[1].endswith("h"):  # sdr elist
        return _sensor(cells[0], cells[4], cells[2], text)
    return _sensor(cells[0], f"{cells[1]} {cells[2]}", cells[3], text) if len(cells) == 10 else None


def _sensor(name: str, reading: str, status: str, line: str) -> list[_Entry] | None:
    """Return the events that a sensor's state amounts to."""
    if not _STATUS.fullmatch(status):
        return None
    kind = next((kind for unit, kind in _SENSOR_TYPES if unit in reading.lower()), "")
    if status.endswith(("cr", "nr")):
        low = status.startswith("l") or (kind == "fan" and not status.startswith("u"))
        return [_Entry(f"{kind} {name}", f"{'lower' if low else 'upper'} critical", line)]
    if _SUPPLY.fullmatch(name) and (bits := _FIRST_BYTE.match(status) or _FIRST_BYTE.match(reading)):
        return [_Entry(name, "failure detected" if int(bits[0], 16) & _SUPPLY_FAULT_BITS else "", line)]
    states = [state for state in reading.split(", ") if state[:1].isalpha() and status == "ok"]
    entries = [
        _Entry(f"power {name}" if state == "Failure detected" else name, state, line) for state in states
    ]
    return [entry for entry in entries if _rule(entry) not in ("", _UNKNOWN)] or [_Entry("", "", line)]


def _logged(cells: Sequence[str]) -> tuple[int, int, int] | None:
    match = next(filter(None, map(_DATE.fullmatch, cells)), None)
    if match is None:
        return None
    first, second, third = int(match[1]), int(match[3]), int(match[4])
    if len(match[1]) == 4:
        return first, second, third
    year = third if third > 99 else 1900 + third if third >= 70 else 2000 + third
    return (year, second, first) if match[2] == "." else (year, first, second)


def _ages_days(entries: Sequence[_Entry]) -> list[int]:
    """Return each entry's age at the last dated one. Without a date, it is as old as the next entry."""
    swapped = any(entry.logged and entry.logged[1] > 12 for entry in entries)  # the locale puts the day first
    ages, newest, age = [], None, 0
    for entry in reversed(entries):
        year, month, day = entry.logged or (0, 0, 0)
        try:
            at = date(year, day, month) if swapped else date(year, month, day)
        except ValueError:
            at = date.min
        if at.year > 2000:  # a BMC without a clock begins in 1970 or 2000
            newest = newest or at
            age = (newest - at).days
        ages.append(age)
    return ages[::-1]


def _rule(entry: _Entry) -> str:
    text = f"{entry.sensor[:80]} | {entry.event[:120]}".lower()
    return next((name for pattern, name in _EVENTS if pattern.search(text)), _UNKNOWN)


def _current(entries: Sequence[_Entry]) -> tuple[dict[str, list[list[_Entry]]], list[str]]:
    """Return each rule's current events by sensor, and the lines of those that are history."""
    limit = hardware().limit
    seen: dict[tuple[str, str], list[_Entry]] = {}  #: (rule, sensor) -> assertions
    active: dict[tuple[str, str], set[str]] = {}
    past: list[str] = []
    for entry, age_days in zip(entries, _ages_days(entries), strict=True):
        key = _rule(entry), entry.sensor
        if "fully redundant" in entry.event.lower() and entry.asserted:
            for name in ("bmc.power", "bmc.cooling"):
                active.pop((name, entry.sensor), None)
        if not key[0]:
            continue
        if not entry.asserted:
            if not key[0].startswith(_ERRORS) and "thermal trip" not in entry.event.lower():
                active.get(key, set()).discard(entry.event)
        elif age_days > limit("repeat", "window_days"):
            past.append(entry.line)
        else:
            seen.setdefault(key, []).append(entry)
            active.setdefault(key, set()).add(entry.event)
    found: dict[str, list[list[_Entry]]] = {}
    for (name, sensor), own in seen.items():
        recurs = name in ("cpu.hot", "bmc.cooling") and len(own) >= _RECURRING * len({e.event for e in own})
        if not active.get((name, sensor)) and not recurs:
            past.append(own[-1].line)
            continue
        many = name == "edac.corrected" and len(own) >= limit("memory", "corrected_many")
        found.setdefault("edac.corrected_many" if many else name, []).append(own)
    return found, past


def _findings(host: str, entries: Sequence[_Entry]) -> Iterator[Diagnosis]:
    found, past = _current(entries)
    node = {"node": host} if host else {}
    for name, sensors in found.items():
        yield rule(
            name,
            [own[-1].line for own in sensors],
            count=len(sensors),
            lines=sum(map(len, sensors)),
            events=[{"unit": own[0].sensor.strip(), "count": len(own), **node} for own in sensors],
        )
    if past and not found:
        yield rule("bmc.past", past[-4:], count=0, events=[node] if host else [])
    elif not found:
        yield rule(
            "bmc.well", [f"{plural(len(entries), 'row')} read"], count=0, events=[node] if host else []
        )
