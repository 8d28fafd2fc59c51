"""Parse GPU samples in rows: CSV, the columns of `dmon` and `amd-smi monitor`, and dcgm-exporter."""

import re

from gridagent.common.signals.lines import LINE_CHARS_MAX
from gridagent.common.signals.values import number
from gridctl.diagnose.gpu.output import Output
from gridctl.diagnose.gpu.smi import (
    IDENTITIES,
    NAMES,
    SEEN,
    Named,
    metric_of,
    reading,
    sample_of,
    without_unit,
)
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.prefilter import containing, form_of, like

_SEPARATORS = ",;\t|"
_CELLS_MAX = 512
#: How fields begin that only nvidia-smi has: one of them makes a header.
_OWN_FIELDS = (
    "ecc.errors.", "ecc.mode.", "temperature.gpu", "temperature.memory", "utilization.gpu", "memory.used",
    "memory.total", "memory.free", "power.draw", "pci.bus_id", "pcie.link.", "remapped_rows.", "fabric.stat",
    "retired_pages.", "fabric.health.", "reset_status.", "clocks_event_reasons", "clocks_throttle_reasons.",
    "clocks.current.", "gpu_recovery_action", "used_gpu_memory",
)  # fmt: skip
_FIELD = re.compile(r"[A-Za-z_][\w.]{0,100}(?: \[[^\]]{1,20}\])?")
_QUERY = re.compile(r"--query-(?:gpu|remapped-rows)[= ][\"']?(?P<fields>[\w.,]{1,4000})")
#: Prefilter forms of the names; some have no letter left.
_NAME_FORMS = {form_of(name) for name in NAMES}
#: A cell with more non-alphanumeric characters than this may be truncated among them.
_SIGNS_MAX = 100
#: The form of the time that Python's loggers print; its comma separates no cells.
_LOGGED = re.compile(r"\[?-- ::,")


def _may_be_header(forms: str) -> bool:
    """Return whether one of the forms may be a table header, which has at least two known names."""
    return any(
        separator in form and sum(map(_may_be_name, form.split(separator))) > 1
        for form in forms.split("\n")
        if not _LOGGED.match(form)
        for separator in ",;\t"
    )


def _may_be_name(cell: str) -> bool:
    """Return whether a cell's form may be a known name. A form may hide a truncation or a unit."""
    key = key_of(cell)
    known = form_of(key) in _NAME_FORMS or (
        "[" in cell and form_of(key_of(without_unit(cell))) in _NAME_FORMS
    )
    return known or cell.count("[") > 1 or len(cell) - len(key) > _SIGNS_MAX


class Table(Output):
    """Separated values. A header names the columns, or the command does if it says `noheader`."""

    TESTS = (_may_be_header, *map(containing, _OWN_FIELDS))

    @classmethod
    def begins(cls, line: str) -> bool:
        """Return whether the line is a header."""
        return _heading(line) is not None

    def start(self) -> None:
        """Take the columns from the command, if it has them."""
        query = _QUERY.search(self.command) if "noheader" in self.command else None
        self.names = query["fields"].split(",") if query else []
        self._separator, self._own = ",", query is not None

    def feed(self, line: str) -> bool:
        """Process a header or a row."""
        cells = _cells(line, self._separator)
        if (len(cells) != len(self.names) or _FIELD.fullmatch(cells[0])) and (heading := _heading(line)):
            self.names, self._separator, self._own = heading
            return True
        if len(cells) != len(self.names) or len(line) >= LINE_CHARS_MAX:
            return False
        named = [pair for name, cell in zip(self.names, cells, strict=True) for pair in reading(name, cell)]
        sample = sample_of(named)
        if not (sample and sample.identified) and not (self._own and _are_values(cells)):
            return False
        self.sample([*named, SEEN])
        return True


def _are_values(cells: list[str]) -> bool:
    """Return whether cells that name no GPU are a row, and not a sentence with as many commas."""
    short = ((len(cell.split()) <= 3 and ": " not in cell) or cell.startswith("[") for cell in cells)
    return sum(short) >= max(len(cells) - 1, len(cells) * 0.51)


def _heading(line: str) -> tuple[list[str], str, bool] | None:
    """Return a header's names, its separator and whether it is nvidia-smi's; None for other lines."""
    separator = max(_SEPARATORS, key=line.count)
    cells = _cells(line, separator)
    if any(cell.startswith(_OWN_FIELDS) for cell in cells) and all(map(_FIELD.fullmatch, cells)):
        return cells, separator, True
    known = {NAMES.get(key_of(without_unit(cell[:200]))) for cell in cells} - {None}
    if separator != "|" and known & IDENTITIES - {"t", "host", "product"} and known - IDENTITIES:
        return cells, separator, False
    return None


def _cells(line: str, separator: str) -> list[str]:
    return [cell.strip().strip('"') for cell in line.split(separator, _CELLS_MAX)]


class Columns(Output):
    """Columns between spaces: `dcgmi dmon`, `nvidia-smi dmon` and `pmon`, `amd-smi monitor`."""

    BEGIN = re.compile(
        r"(?:# ?Entity|# ?(?:Date +)?(?:Time +)?gpu(?=(?: +[a-z]{2,12}){2,40}\s*$)"
        r"|GPU(?= +(?:XCP|POWER|GPU_T|GFX|SINGLE_ECC|PVIOL))) "
    )
    TESTS = (like(r"\n# ?(?:Entity|Dt |Tim |gpu )|\nGPU +(?:XCP|POWER|GPU_T|GFX|SINGLE_ECC|PVIOL)"),)
    _UNITS = re.compile(r"(?:# ?(?:Idx|YYYYMMDD|HH:MM:SS)|ID|Id)\b")
    _UNIT = re.compile(r" (?:%|°C|C|W|MHz|MB|GB|Mb/s)(?!\S)")

    def start(self) -> None:
        """Begin without columns."""
        self._names: list[str] = []

    def feed(self, line: str) -> bool:
        """Process a header, the line of units or a row."""
        if self.begins(line):
            self._names = line.lstrip("# ").split(None, _CELLS_MAX)
            if line.startswith("GPU"):  # AMD's GPU temperature is that of the hottest spot
                self._names = ["hotspot" if name.startswith("GPU_T") else name for name in self._names]
            elif "pid" in self._names:
                self._names = ["gpu"]
            return True
        if self._UNITS.match(line):
            return True
        words = self._UNIT.sub("", re.sub("/ +", "/", line)).split(None, _CELLS_MAX)
        if self._names[0] == "Entity":
            names, words = ["gpu", *self._names[1:]], words[1:] if words[:1] == ["GPU"] else []
        else:
            names, words = self._names, words[:1] if len(self._names) == 1 else words
        row = dict(zip(names, words, strict=False))
        if len(words) != len(names) or not row.get("gpu", row.get("GPU", "")).isdecimal():
            return False
        row.pop("Time", None)
        named = [pair for name, word in row.items() for pair in reading(name, word) if pair[0] != "pci"]
        if "pci" in row:  # in nvidia-smi dmon, the count of replays
            named.append(("pcie_replays", row["pci"]))
        if (share := number(row.get("tviol", row.get("TVIOL")))) is not None:
            named.append(("throttle_0x20", share > 0))
        self.sample([*named, SEEN])
        return True


class Exporter(Output):
    """Lines in the Prometheus text format, as dcgm-exporter prints them."""

    BEGIN = re.compile(
        r"(?P<name>[A-Za-z_:][A-Za-z0-9_:]{0,100})\{(?P<labels>[^{}]{0,4000})\}\s{1,8}"
        r"(?P<value>\S{1,40})(?: (?P<ms>[0-9]{1,16}))?\s*$"
    )
    TESTS = (like(r"\n[A-Za-z_:]*\{"),)
    _LABEL = re.compile(r'(\w{1,60})="([^"]{0,300})"')
    _CLOCK_EVENTS = {"hw_power_brake": "0x80", "hw_thermal": "0x40", "sw_thermal": "0x20"}

    def feed(self, line: str) -> bool:
        """Process the line of one metric of one GPU."""
        match = self.BEGIN.match(line)
        if match is None:
            return False
        name, labels = match["name"], dict(self._LABEL.findall(match["labels"]))
        if not name.startswith("DCGM_") and metric_of(name) in (None, *IDENTITIES):
            return False
        named: Named = [
            (metric, value)
            for label, value in labels.items()
            if (metric := metric_of(label)) in IDENTITIES
            and not (metric == "index" and not value.isdecimal())
        ]
        if match["ms"]:
            named.append(("t", int(match["ms"]) / 1000))
        sample = sample_of([*named, SEEN])
        if sample is None or not sample.identified:
            return False
        self.sample([*named, *self._reading(name, labels, match["value"])])
        return True

    def _reading(self, name: str, labels: dict[str, str], value: str) -> Named:
        if name in ("DCGM_EXP_XID_ERRORS_COUNT", "DCGM_EXP_XID_ERRORS_TOTAL"):
            return [("xid", labels.get("xid", "0") if number(value) else 0)]
        if name == "DCGM_EXP_GPU_HEALTH_STATUS":
            return [(f"health:{labels.get('health_watch', 'all')}", value)]
        if name == "DCGM_EXP_CLOCK_EVENTS_COUNT":
            bit = self._CLOCK_EVENTS.get(labels.get("clock_event", ""))
            return [(f"throttle_{bit}", value)] if bit else []
        return reading(name, value)
