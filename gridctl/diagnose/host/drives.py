"""Diagnose drives from their own health data: smartctl (ATA, NVMe, SAS) and `nvme smart-log`, text or JSON.

The drive's verdict and its critical warning decide. Error counts are totals over its life, so a few of them
only ask for watching.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.json_docs import sized_documents, value_at
from gridctl.diagnose.input.text import Block, blocks, contains_any, lines_with, sought, understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import rule

_WORDS = sought(
    "smartctl", "SMART overall-health", "SMART Health Status", "Smart Log for NVME", "critical_warning",
    "Critical Warning", "ATTRIBUTE_NAME", "Pre-fail", "Old_age", "smart_status", "media_errors",
    "Media and Data Integrity",
)  # fmt: skip
_BEGIN = re.compile(r"smartctl [0-9p]|Smart Log for NVME device:(?P<name>\S{1,40})")
_DEVICE = re.compile(r"/dev/\S{1,60}")
_FIELD = re.compile(r"\s*(?P<name>[A-Za-z][^:]{0,70}):\s*(?P<value>.*)")
_ATTRIBUTE = re.compile(
    r"\s*(?P<id>[0-9]{1,3}) (?P<name>\S{1,40}) +(?:0x[0-9a-f]{4}|[POSRCK+-]{6,7}) +(?:[0-9-]{3} +){3}"
    r"(?:(?:Pre-fail|Old_age) +\w{1,8} +)?(?P<failed>\S{1,12}) +(?P<raw>[0-9]{1,20}).*"
)
_SAS_ERRORS = re.compile(r"(?:read|write|verify): +(?:[0-9.,]{1,24} +){6}(?P<uncorrected>[0-9]{1,20})\s*")
_LAST_TEST_FAILED = re.compile(r"# ?1 .{1,30}(?:Completed: \w{1,20} failure|Failed in segment)")
#: The other lines of these tools: rows of tables, continuations, headings and remarks.
_FIRST_WORDS = (
    "SMART ATA SCT SATA NVMe Copyright General Vendor ID Id St Num No Supported Self-test Selective Error "
    "Errors If Device Power Temperature Read Write Address Page Index Long Warning Pending Background "
    "Protocol Accumulated Manufactured Specified Logical LU Formatted After CR ER Commands When "
    "Powered_Up_Time DDd SS The Use Local Drive See Failed Please "
    "Total Offline Short Extended Conveyance Self-tests Grown Blocks Current Lifetime Maximum Minimum "
    "Number ECC fast relative"
)
_REST = re.compile(rf"\s|[0-9]{{1,5}} |0x[0-9a-f]|#|- |=== |(?:{'|'.join(_FIRST_WORDS.split())})\b")
#: A field's name in either tool, without case and punctuation -> its meaning.
_FIELDS = {
    **dict.fromkeys(("smartoverallhealthselfassessmenttestresult", "smarthealthstatus"), "verdict"),
    **dict.fromkeys(("availablespare", "availspare"), "spare"),
    **dict.fromkeys(("availablesparethreshold", "sparethresh"), "spare_min"),
    **dict.fromkeys(("percentageused", "percentused", "percentageusedenduranceindicator"), "used"),
    **dict.fromkeys(("mediaanddataintegrityerrors", "mediaerrors"), "media errors"),
    **dict.fromkeys(("elementsingrowndefectlist", "growndefectlist"), "replaced sectors"),
    "criticalwarning": "warning",
}  # fmt: skip
#: ATA attributes by their names in smartmontools' database; the numbers mean different things by vendor.
_ATTRIBUTES = {
    **dict.fromkeys(("Reallocated_Sector_Ct", "Reallocate_NAND_Blk_Cnt"), "replaced sectors"),
    **dict.fromkeys(("Reported_Uncorrect", "Uncorrectable_Error_Cnt"), "media errors"),
    **dict.fromkeys(("Current_Pending_Sector", "Offline_Uncorrectable"), "unreadable sectors"),
}
_NUMBER = re.compile(r"0x[0-9a-fA-F]{1,8}|[0-9][0-9,.']{0,26}")
_TEMPERATURE_BIT = 0x02
#: From this count on, sectors that cannot be read now are no longer isolated.
_UNREADABLE_MANY = 8


class _Drive(msgspec.Struct):
    host: str = ""
    name: str = ""
    passed: bool | None = None
    values: dict[str, int] = {}
    failing: list[str] = []  #: attributes and self-tests
    hot: bool = False

    def field(self, name: str, value: object) -> None:
        meaning = _FIELDS.get(key_of(name))
        if isinstance(value, dict):  # nvme-cli 2 lists the bits beside the value
            value = value.get("value")
        if meaning == "verdict":
            # After `grep`, the verdicts of several drives stand together, and none may hide a failure.
            if self.passed is not False:
                self.passed = str(value).startswith(("PASSED", "OK")) if "UNKNOWN" not in str(value) else None
        elif meaning and (match := _NUMBER.match(str(value))):
            hexadecimal = match[0].startswith("0x")
            self.count(meaning, int(match[0], 16) if hexadecimal else int(re.sub(r"\D", "", match[0])))

    def count(self, meaning: str, value: int) -> None:
        self.values[meaning] = max(value, self.values.get(meaning, 0))

    def attribute(self, name: str, failed: str, raw: int) -> None:
        self.count(_ATTRIBUTES.get(name, "other"), raw)
        if failed.lower() in ("failing_now", "now"):
            self.hot |= "Temperature" in name
            if "Temperature" not in name:
                self.failing.append(f"{name} is below its threshold")

    @property
    def shown(self) -> bool:
        return self.passed is not None or bool(self.values)

    def verdict(self) -> tuple[str, str]:
        """Return the rule and what was seen."""
        values = self.values
        warning = values.get("warning", 0)
        failing = [*self.failing]
        if warning & ~_TEMPERATURE_BIT:
            failing.append(f"critical warning {warning:#04x}")
        if self.passed is False and warning != _TEMPERATURE_BIT:
            failing.append("its own health test failed")
        if values.get("spare", 100) < values.get("spare_min", 0):
            failing.append(f"{values['spare']} % of its spare blocks are left")
        if values.get("unreadable sectors", 0) >= _UNREADABLE_MANY:
            failing.append(f"{values['unreadable sectors']} unreadable sectors")
        if failing:
            return "smart.failing", ", ".join(failing)
        if warning or self.hot:
            return "smart.hot", "its temperature is outside its limits"
        counts = ("unreadable sectors", "media errors", "replaced sectors")
        worn = [f"{meaning}: {values[meaning]}" for meaning in counts if values.get(meaning)]
        if values.get("used", 0) >= 100:
            worn.append(f"{values['used']} % of its rated writes are used")
        return ("smart.worn", ", ".join(worn)) if worn else ("smart.well", "")


def drives(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Yield one diagnosis per node and rule, with the drives as its events."""
    found: dict[tuple[str, str], list[tuple[str, str]]] = {}
    for input_text in inputs:
        for drive in _drives(input_text) if contains_any(input_text, *_WORDS) else ():
            name, seen = drive.verdict()
            found.setdefault((drive.host, name), []).append((drive.name or "a drive", seen))
    for (host, name), several in found.items():
        events = [{"unit": unit, **({"node": host} if host else {})} for unit, _ in several]
        if name == "smart.well":
            yield rule(name, [f"{plural(len(several), 'drive')} read"], count=0, events=events)
        else:
            yield rule(name, [f"{unit}: {seen}" for unit, seen in several], count=len(several), events=events)


def _drives(input_text: InputText) -> Iterator[_Drive]:
    documented = False
    for document, _, source in sized_documents(input_text):
        if isinstance(document, dict) and (drive := _documented(document)).shown:
            understood(source)
            documented = True
            yield drive
    printed = any(_BEGIN.match(line) or _line(_Drive(), line) for line in lines_with(input_text, *_WORDS))
    for block in blocks(input_text, *_WORDS) if printed and not documented else ():
        yield from _printed(block)


def _printed(block: Block) -> Iterator[_Drive]:
    named = _DEVICE.search(block.command)
    sections: list[tuple[_Drive, list[str]]] = [(_Drive(block.host, named[0] if named else ""), [])]
    whole = False  #: the tool's first line was seen, so this is no fragment among other text
    for line in block.lines:
        if begin := _BEGIN.match(line):
            sections.append((_Drive(block.host, begin["name"] or sections[0][0].name), [line]))
            whole = True
            continue
        drive, lines = sections[-1]
        whole = whole or line.startswith(("=== START OF", "SMART", "ID# ", "critical_warning"))
        if _line(drive, line) or (whole and (_FIELD.fullmatch(line) or _REST.match(line))):
            lines.append(line)
    for drive, lines in sections:
        if drive.shown:
            understood(*lines)
            yield drive


def _line(drive: _Drive, line: str) -> bool:
    """Read a line that tells something of a drive's health; return False for any other."""
    if match := _ATTRIBUTE.fullmatch(line):
        drive.attribute(match["name"], match["failed"], int(match["raw"]))
    elif match := _SAS_ERRORS.fullmatch(line):
        drive.count("media errors", int(match["uncorrected"]))
    elif _LAST_TEST_FAILED.match(line):
        drive.failing.append("its last self-test failed")
    elif (match := _FIELD.fullmatch(line)) and key_of(match["name"]) == "serialnumber":
        drive.name = drive.name or match["value"].strip()
        return False
    elif match and key_of(match["name"]) in _FIELDS:
        drive.field(match["name"], match["value"])
    else:
        return False
    return True


def _documented(document: Mapping[str, Any]) -> _Drive:
    drive = _Drive(name=str(value_at(document, "device", "name") or ""))
    if not any(key in document for key in ("smartctl", "smart_status", "critical_warning")):
        return drive
    if isinstance(passed := value_at(document, "smart_status", "passed"), bool):
        drive.passed = passed
    for fields in (document, document.get("nvme_smart_health_information_log")):
        for name, value in fields.items() if isinstance(fields, dict) else ():
            drive.field(name.removeprefix("scsi_"), value)
    for row in _rows(value_at(document, "ata_smart_attributes", "table")):
        raw = re.match(r"[0-9]{1,20}", str(value_at(row, "raw", "string")))  # the value packs several counts
        drive.attribute(
            str(value_at(row, "name")), str(value_at(row, "when_failed")), int(raw[0]) if raw else 0
        )
    for operation in ("read", "write", "verify"):
        if isinstance(
            count := value_at(document, "scsi_error_counter_log", operation, "total_uncorrected_errors"), int
        ):
            drive.count("media errors", count)
    for log in ("standard", "extended"):
        tests = _rows(value_at(document, "ata_smart_self_test_log", log, "table"))
        if tests and value_at(tests[0], "status", "passed") is False:
            drive.failing.append("its last self-test failed")
    return drive


def _rows(value: object) -> list[object]:
    return value if isinstance(value, list) else []
