"""Strip the wrapper (time, host, priority) from a kernel log line.

Known wrappers, as printed by dmesg (plain, -r, -T, -x, -d, -e, -H, --time-format iso; with or without the
caller), by syslog with and without a year and of RFC 5424, by journalctl (short, short-iso, short-precise,
short-full, short-unix, short-monotonic), and by /dev/kmsg itself; days and months in any language. Each may
follow a prefix from another tool: a file or node name (grep, pdsh, clush), a line number (pagers), or the tag
of a container engine whose container reads the log. Lines from a process rather than the kernel are flagged:
anybody can write a line to a log that looks like a driver's.
"""

import calendar
import re
from functools import lru_cache

import msgspec
from msgspec import structs

#: The kernel truncates its own lines at about 1 kB; longer lines are read up to this length.
LINE_CHARS_MAX = 8192

_MONTHS = {
    name: number
    for number, name in enumerate(
        ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"), start=1
    )
}
#: A leap year, so that 29 February is a date.
_YEAR_2000_UNIX_S = 946_684_800
_ISO = (
    r"(?P<date>[0-9]{4}-[0-9]{2}-[0-9]{2})[T ](?P<clock>[0-9]{2}:[0-9]{2}:[0-9]{2})"
    r"(?:[.,](?P<fraction>[0-9]{1,9}))?"
    r"(?P<zone>Z|[+-][0-9]{2}:?[0-9]{2})?"
)
#: The locale's short name of a day or month: "Mar", "Mär", "juil.", "3月". With a non-English name the date
#: is unknown, but the line is still parsed.
_WORD = r"[0-9]{0,2}[^\W0-9_]{1,9}\.?"
_UPTIME = re.compile(r"\[ *(?P<uptime>[0-9]{1,10}\.[0-9]{1,9})\] ?")
_CTIME = re.compile(
    rf"\[{_WORD} {{1,2}}(?P<month>{_WORD}) {{1,2}}(?P<day>[0-9]{{1,2}}) "
    r"(?P<clock>[0-9]{2}:[0-9]{2}:[0-9]{2}) (?P<year>[0-9]{4})\] ?"
)
_PRIORITY = re.compile(r"<(?P<priority>[0-9]{1,3})>")
_FACILITY = re.compile(r"(?P<facility>[a-z][a-z0-9]{1,9}) *:(?P<level>[a-z]{3,7}) *: ")
_KMSG = re.compile(r"(?P<priority>[0-9]{1,4}),(?P<seq>[0-9]{1,20}),(?P<usec>[0-9]{1,20}),[^;]{1,64};")
_DMESG_ISO = re.compile(_ISO + r" (?=\S)")
_SYSLOG_ISO = re.compile(_ISO + r" (?P<host>\S{1,255}) (?P<program>[^:\[\] ]{1,64})(?:\[[0-9]{1,10}\])?: ")
_SYSLOG = re.compile(
    rf"(?P<month>{_WORD}) (?P<day>[ 0-9][0-9]) (?P<clock>[0-9]{{2}}:[0-9]{{2}}:[0-9]{{2}})"
    r"(?:\.(?P<fraction>[0-9]{1,9}))? "
    r"(?P<host>\S{1,255}) (?:(?P<facility>[a-z][a-z0-9]{1,9})\.[a-z]{3,7} )?"  # busybox adds the facility
    r"(?P<program>[^:\[\] ]{1,64})(?:\[[0-9]{1,10}\])?: "
)
_FULL = re.compile(rf"{_WORD} (?=[0-9]{{4}}-)(?P<iso>\S{{10}} \S{{8,18}}) (?P<zone>[A-Z]{{3,5}}) ")
_REPEATED = re.compile(r"message repeated (?P<times>[0-9]{1,7}) times: \[ ?(?P<message>.*)\]\s*$", re.DOTALL)

#: Colour codes from `dmesg --color` and journalctl, and the NULs that a crash leaves in a file.
_COLOUR = re.compile(r"\x1b\[[0-9;]{0,32}[mK]|\0")
#: dmesg's time since the previous message, its short date, and the calling thread or CPU.
_DELTA = re.compile(r"\[(?P<stamp>[^\[\]<>]{1,32}?) {0,3}<[ 0-9.+-]{1,20}>\] ?")
_SHORT = re.compile(
    rf"\[(?:{_WORD} ?[ 0-9]?[0-9] [0-9]{{2}}:[0-9]{{2}}| {{0,8}}[+-][0-9]{{1,9}}\.[0-9]{{1,9}})\] ?"
)
_CALLER = re.compile(r"\[ {0,8}[TC][0-9]{1,8}\] ?")
_KERNEL_TAG = re.compile(r"(?P<host>\S{1,255}) kernel: ")
#: A syslog line from which a person has cut the host, or the time.
_CUT_SYSLOG = re.compile(
    rf"(?:(?P<month>{_WORD}) (?P<day>[ 0-9][0-9]) (?P<clock>[0-9]{{2}}:[0-9]{{2}}:[0-9]{{2}})"
    r"(?:\.(?P<fraction>[0-9]{1,9}))? {1,2}|(?P<host>\w[\w.-]{0,254}) )?kernel: "
)
_UNIX = re.compile(
    r"(?P<unix>[0-9]{9,11}(?:\.[0-9]{1,9})?) "
    r"(?P<host>\S{1,255}) (?P<program>[^:\[\] ]{1,64})(?:\[[0-9]{1,10}\])?: "
)
_RFC5424 = re.compile(
    rf"1 {_ISO} (?P<host>\S{{1,255}}) (?P<program>\S{{1,64}}) \S{{1,128}} \S{{1,32}} "
    r"(?:-|(?:\[[^\]]{0,500}\]){1,8})(?: \ufeff?|$)"
)
#: Prefixes from tools: a name (grep, pdsh), a number (cat -n, srun -l), an engine's tag (docker, containerd,
#: kubectl), labels (logcli), another time (ts), indentation and quote marks. Matched only before a wrapper
#: with a time, so that ordinary text cannot pass for a prefix.
_PREFIX = re.compile(
    r"(?:(?P<name>[\w.+@/-]{1,200}):(?:[0-9]{1,9}:)? {0,2}"
    r"| {0,8}[0-9]{1,9}(?:\t|:? {1,2})"
    rf"|{_ISO} (?:std(?:out|err) [FP]|\{{[^{{}}]{{0,500}}\}}) "
    r"|[\w.-]{1,100} {1,40}\| |\[pod/[\w./-]{1,300}\] "
    rf"|{_WORD} [ 0-9][0-9] [0-9:]{{8}} (?=\[)"
    r"|[ \t>]{1,16})"
    rf"(?=\[ *[0-9]{{1,10}}\.[0-9]|\[{_WORD} {{1,2}}{_WORD} {{1,2}}[0-9]"
    rf"|{_WORD} [ 0-9][0-9] [0-9]{{2}}:"
    r"|[0-9]{4}-[0-9]{2}-[0-9]{2}[T ]|[0-9]{1,4},[0-9]{1,20},[0-9]{1,20},|<[0-9]{1,3}>"
    r"|[a-z]{3,9} {0,7}:[a-z]{3,7} {0,7}: [\[0-9])"
)


class KernelLine(msgspec.Struct, frozen=True, kw_only=True):
    """A log line without its wrapper."""

    message: str
    kernel: bool = True  #: False: a process wrote it, whatever it claims
    host: str = ""
    program: str = ""  #: the program that wrote it, if the wrapper names one
    t_unix_s: float | None = None  #: None where the wrapper has no full date; no zone is read as UTC
    uptime_s: float | None = None
    year_s: float | None = None  #: seconds since New Year, where the wrapper has a date without a year
    repeats: int = 1  #: how often the message occurred, if the syslog daemon folded repeats


def strip_colours(text: str) -> str:
    """Remove terminal colours and NULs, which hide what a line begins with."""
    return _COLOUR.sub("", text) if "\x1b" in text or "\0" in text else text


def unwrap(line: str) -> KernelLine:
    """Split a log line into message and wrapper fields. Without a known wrapper, all of it is message."""
    line = strip_colours(line[:LINE_CHARS_MAX]).rstrip("\r\n")
    if (match := _UPTIME.match(line)) and " kernel: " not in line:  # plain dmesg, the most common by far
        return KernelLine(message=_without_caller(line[match.end() :]), uptime_s=float(match["uptime"]))
    if (prefix := _PREFIX.match(line)) is None:
        return _unwrap(line)
    record, name = _unwrap(line[prefix.end() :]), prefix["name"]
    # A prefix may also be a file name or a line number.
    is_node = name and not (record.host or "/" in name or name.isdecimal())
    return structs.replace(record, host=name) if is_node else record


def _unwrap(line: str) -> KernelLine:
    if match := _KMSG.match(line):
        text = line[match.end() :].replace("\\x0a", "\n")
        kernel = int(match["priority"]) >> 3 == 0  # user space cannot write with the kernel's facility
        return KernelLine(message=text, kernel=kernel, uptime_s=int(match["usec"]) / 1e6)
    kernel, syslog, rest = _without_facility(line)
    if match := _DELTA.match(rest):
        rest = f"[{match['stamp']}] {rest[match.end() :]}"
    if syslog and (record := _syslog(rest)):
        return record
    if match := _DMESG_ISO.match(rest):
        message, uptime_s = _without_uptime(_without_caller(rest[match.end() :]))
        return KernelLine(message=message, kernel=kernel, t_unix_s=_iso(match), uptime_s=uptime_s)
    if match := _CTIME.match(rest):
        t_unix_s = _unix(match["year"], _MONTHS.get(match["month"], 0), match["day"], match["clock"])
        return KernelLine(message=_without_caller(rest[match.end() :]), kernel=kernel, t_unix_s=t_unix_s)
    if match := _SHORT.match(rest):
        return KernelLine(message=_without_caller(rest[match.end() :]), kernel=kernel)
    message, uptime_s = _without_uptime(rest)
    if uptime_s is not None and (match := _KERNEL_TAG.match(message)):
        return KernelLine(
            message=message[match.end() :], host=match["host"], program="kernel", uptime_s=uptime_s
        )
    return KernelLine(message=message, kernel=kernel, uptime_s=uptime_s)


def _without_facility(line: str) -> tuple[bool, bool, str]:
    """Return (whether the kernel wrote the line, whether a syslog wrapper may follow, the rest)."""
    if match := _PRIORITY.match(line):
        return int(match["priority"]) >> 3 == 0, True, line[match.end() :]
    if match := _FACILITY.match(line):
        return match["facility"] == "kern", False, line[match.end() :]
    return True, True, line


def _syslog(rest: str) -> KernelLine | None:
    if cut := _CUT_SYSLOG.match(rest):
        message, uptime_s = _without_uptime(rest[cut.end() :])
        year_s = _year(cut) if cut["month"] else None
        return KernelLine(
            message=message, host=cut["host"] or "", program="kernel", uptime_s=uptime_s, year_s=year_s
        )
    full = _FULL.match(rest)
    if full is not None:  # the zone's name precedes the host: "Sun 2026-02-22 16:24:18 UTC host ..."
        zone = "Z" if full["zone"] in ("UTC", "GMT") else ""
        rest = f"{full['iso']}{zone} {rest[full.end() :]}"
    match = _SYSLOG_ISO.match(rest) or _SYSLOG.match(rest) or _UNIX.match(rest) or _RFC5424.match(rest)
    if match is None:
        return None
    message, uptime_s = _without_uptime(rest[match.end() :])
    folded = _REPEATED.match(message) if message.startswith("message repeated ") else None
    return KernelLine(
        message=folded["message"] if folded else message,
        kernel=match["program"] == "kernel" and match.groupdict().get("facility") in (None, "kern"),
        host=match["host"],
        program=match["program"],
        t_unix_s=_syslog_unix_s(match),
        uptime_s=uptime_s,
        year_s=_year(match) if match.re is _SYSLOG else None,
        repeats=int(folded["times"]) if folded else 1,
    )


def _syslog_unix_s(match: re.Match[str]) -> float | None:
    if match.re is _UNIX:
        return float(match["unix"])
    return None if match.re is _SYSLOG else _iso(match)


def _without_uptime(text: str) -> tuple[str, float | None]:
    match = _UPTIME.match(text)
    return (_without_caller(text[match.end() :]), float(match["uptime"])) if match else (text, None)


def _without_caller(text: str) -> str:
    return text[match.end() :] if (match := _CALLER.match(text)) else text


def _iso(match: re.Match[str]) -> float | None:
    year, month, day = match["date"].split("-")
    t_unix_s = _unix(year, int(month), day, match["clock"])
    if t_unix_s is None:
        return None
    zone = match["zone"] or "Z"
    if zone != "Z":
        offset_s = int(zone[1:3]) * 3600 + int(zone[-2:]) * 60
        t_unix_s -= offset_s if zone[0] == "+" else -offset_s
    return t_unix_s + (float(f"0.{match['fraction']}") if match["fraction"] else 0.0)


def _year(match: re.Match[str]) -> float | None:
    t_unix_s = _unix("2000", _MONTHS.get(match["month"], 0), match["day"], match["clock"])
    if t_unix_s is None:
        return None
    return t_unix_s - _YEAR_2000_UNIX_S + (float(f"0.{match['fraction']}") if match["fraction"] else 0.0)


def _unix(year: str, month: int, day: str, clock: str) -> float | None:
    midnight_unix_s = _midnight_unix_s(year, month, day)
    if midnight_unix_s is None:
        return None
    return float(midnight_unix_s + int(clock[:2]) * 3600 + int(clock[3:5]) * 60 + int(clock[6:]))


@lru_cache(maxsize=64)  # a log spans few days
def _midnight_unix_s(year: str, month: int, day: str) -> int | None:
    try:
        return calendar.timegm((int(year), month, int(day), 0, 0, 0))
    except ValueError:
        return None
