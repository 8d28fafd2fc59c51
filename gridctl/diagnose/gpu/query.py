"""Parse the tree of `nvidia-smi -q`, as text and as XML, whole or cut.

Pasting loses indentation and grep loses parents, so a field is known by its name and the last heading alone.
"""

import re

from gridagent.common.signals.lines import LINE_CHARS_MAX
from gridctl.diagnose.gpu.output import Output
from gridctl.diagnose.gpu.readings import flag, unreadable
from gridctl.diagnose.gpu.smi import IDENTITIES, SEEN, Named, metric_of, reading
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.prefilter import form_of, like
from gridctl.diagnose.input.text import understood

#: Fields whose names mean something only below their heading: "heading/name" -> metric.
_BELOW = {
    "fabric/state": "fabric_state",
    "fabric/status": "fabric_status",
    "health/summary": "fabric_summary",
    "health/bandwidth": "fabric_bandwidth",
    "migmode/current": "mig",
    "remappedrows/pending": "remap_pending",
    "retiredpages/pending": "retired_pending",
    "singlebitecc/count": "retired_sbe",
    "doublebitecc/count": "retired_dbe",
    "multiplesinglebitretirement/retiredcount": "retired_sbe",
    "doublebitretirement/retiredcount": "retired_dbe",
    "pciegeneration/max": "pcie_gen_max",
    "pciegeneration/current": "pcie_gen",
    "pciegeneration/hostmax": "pcie_gen_host_max",
    "linkwidth/max": "pcie_width_max",
    "linkwidth/current": "pcie_width",
    "utilization/gpu": "util_pct",
    "clocks/sm": "clock_mhz",
    "clocks/smclock": "clock_mhz",
    "maxclocks/sm": "clock_max_mhz",
    "maxclocks/smclock": "clock_max_mhz",
}
#: Fields that other tools name alike, with another meaning.
_OWN = {
    "singlebitecc": "retired_sbe",
    "doublebitecc": "retired_dbe",
    "uncorrectableerror": "remapped_rows",
    "productname": "product",
    "gpuuuid": "uuid",
    "uuid": "uuid",
    "busid": "pci",
    "pcibusid": "pci",
}
_VOLATILE = {"dramuncorrectable": "ecc_dram_ue_total", "dramcorrectable": "ecc_sbe_total"}
_TROUBLE = re.compile(r"\b(?:error|fail|fault|fatal|critical|uncorrect)", re.IGNORECASE)
_FIELDS_MAX, _UNSURE_MAX = 512, 64
_ADDRESS = r"[0-9A-Fa-f]{4,8}:[0-9A-Fa-f]{2}:[0-9A-Fa-f]{2}\.[0-7]"


class Tree(Output):
    """Collects the fields of one GPU after another."""

    def start(self) -> None:
        """Begin before the first GPU."""
        self._named: Named = []
        self._keys: set[str] = set()
        self._heading = ""
        self._scope = ""  #: of ECC counters: volatile, aggregate or unknown
        self._addressed = False
        self._undated: dict[str, str] = {}

    def gpu(self, address: str) -> None:
        """Begin the next GPU."""
        self.end()
        self._named, self._addressed = [("pci", address), SEEN], True

    def heading(self, name: str) -> None:
        """Enter a section."""
        self._heading = key_of(name)
        if self._heading in ("volatile", "aggregate"):
            self._scope = self._heading

    def field(self, name: str, value: str) -> None:
        """Take one field. Without addresses, a field that comes again is the next GPU's."""
        key = key_of(name)
        found = self._reading(name, key, value)
        if not found:
            return
        metric, place = found[0][0], f"{found[0][0]}/{self._scope}/{key}"
        if place in self._keys and not self._addressed:
            self._flush()
        if len(self._keys) < _FIELDS_MAX:
            self._keys.add(place)
        # The tree lists the fields of all GPU generations, so N/A is routine. For the fabric it is an answer.
        routine = unreadable(value) == "not_supported" and not metric.startswith("fabric_stat")
        if not routine and len(self._named) < _FIELDS_MAX:
            self._named += found

    def _reading(self, name: str, key: str, value: str) -> Named:
        if metric := _BELOW.get(f"{self._heading}/{key}") or _OWN.get(key):
            return [(metric, value)]
        if key == "pending" and flag(value) is not None:  # other pending things are modes
            return [("remap_pending", value)]
        if key.startswith(("sramuncorrectable", "dramuncorrectable", "dramcorrectable")):
            return self._counter(key, value, _VOLATILE.get(key, "ecc_sram_ue_total"))
        if self._heading == "doublebit" and key in ("total", "devicememory"):
            return self._counter(key, value, "ecc_dbe_total" if key == "total" else "ecc_dram_ue_total")
        if value.endswith(" us") and key.endswith("thermalslowdown"):
            return [("heat_us", value)] if key.startswith("hw") else []
        if metric_of(name) in (*IDENTITIES, "util_pct", "throttle") and key != "gpuutil":
            return []
        return reading(name, value)

    def _counter(self, key: str, value: str, metric: str) -> Named:
        if self._scope == "volatile":
            return [(metric, value)]
        if metric == "ecc_sbe_total":
            return []
        if self._scope == "aggregate":
            return [("ecc_ue_lifetime", value)]
        # Without headings, each counter comes twice: first since the driver was loaded, then for life.
        if key not in self._undated:
            self._undated[key] = value
            return []
        return [(metric, self._undated.pop(key)), ("ecc_ue_lifetime", value)]

    def _flush(self) -> None:
        if self._named or self._keys:
            self.sample([*self._named, SEEN])
        self._named, self._keys = [], set()

    def end(self) -> None:
        """End the current GPU."""
        self._named += [("ecc_ue_undated", value) for value in self._undated.values()]
        self._flush()
        self._heading, self._scope, self._addressed, self._undated = "", "", False, {}


_HEADINGS = (
    "Remapped Rows", "Retired Pages", "Retired pages", "ECC Errors", "Ecc Errors", "Volatile", "Aggregate",
    "Clocks Event Reasons", "Clocks Throttle Reasons", "Clocks Event Reasons Counters", "GPU Reset Status",
    "Fabric", "GPU Link Info", "PCIe Generation", "Link Width", "Temperature", "FB Memory Usage",
    "Aggregate Uncorrectable SRAM Sources",
)  # fmt: skip
_OF_ALL = ("Timestamp", "Driver Version", "CUDA Version", "KMD Version", "CUDA UMD Version", "Attached GPUs")
#: How the fields begin that people grep for.
_SOUGHT = (
    "SRAM ", "DRAM Uncorrectable", "DRAM Correctable", "Remapping Failure", "Pending", "Correctable Error",
    "Uncorrectable Error", "GPU Recovery Action", "Reset Required", "Drain and Reset", "HW Slowdown",
    "HW Thermal", "HW Power Brak", "SW Thermal", "Channel Repair", "TPC Repair", "Unrepairable Memory",
    "Single Bit ECC", "Double Bit ECC", "GPU Current Temp", "GPU UUID", "Product Name", "Attached GPUs",
    "Replays Since Reset", "Driver Version", "Sync Boost",
)  # fmt: skip


def _any(names: tuple[str, ...]) -> str:
    return f"(?:{'|'.join(names)})"


class QueryText(Tree):
    """The text of `nvidia-smi -q`."""

    BEGIN = re.compile(
        rf"[ \t]*+(?:=+NVSMI LOG=|GPU {_ADDRESS}\s*$|{_any(_HEADINGS)}\s*$|{_any(_SOUGHT)}[\w -]{{0,80}} : )"
    )
    TESTS = (
        like(
            r"\n[ \t]*+(?:=+NVSMI LOG|GPU [A-F:]+\.|"
            rf"{_any(tuple(map(form_of, _HEADINGS)))}\s*\n|{_any(tuple(map(form_of, _SOUGHT)))}[^\n]* : )"
        ),
    )
    _GPU = re.compile(rf"GPU ({_ADDRESS})")
    _NAME = re.compile(r"[A-Za-z][\w .()/%-]{0,70}")

    def start(self) -> None:
        """Begin before the first line."""
        super().start()
        self._indented = False
        self._placed = False  #: a banner, an address or a heading shows that this is nvidia-smi's output
        self._unsure: list[str] = []  #: lines that are known only once a field of nvidia-smi's follows

    def feed(self, line: str) -> bool:
        """Process one line."""
        text = line.strip()
        self._placed |= " : " not in text and self.begins(line)
        if "NVSMI LOG" in text:
            self.end()
            return True
        if match := self._GPU.fullmatch(text):
            self.gpu(match[1])
            return True
        if text == "--":
            self._heading = ""
            return True
        name, colon, value = (part.strip() for part in f"{text} ".partition(" : "))
        known = self.begins(line)
        self._indented |= known and line[0].isspace()
        if not self._NAME.fullmatch(name):
            return False
        if colon and name in _OF_ALL:
            return True
        if self._indented and not line[0].isspace() and not known:
            return False
        self._unsure = [*self._unsure[-_UNSURE_MAX:], line]
        if not colon:
            self.heading(name)
            return known or (self._placed and line[0].isspace() and not _TROUBLE.search(name))
        if self._placed:
            understood(*(before for before in self._unsure[:-1] if not _TROUBLE.search(before)))
            self._unsure = []
        self.field(name, value)
        # Other tools print "name : value" too.
        return (
            known
            or name == "Name"
            or (self._placed and not _TROUBLE.search(value))
            or self._knows(name, value)
        )

    def _knows(self, name: str, value: str) -> bool:
        return bool(f"{self._heading}/{key_of(name)}" in _BELOW or reading(name, value))


class QueryXml(Tree):
    """The XML of `nvidia-smi -q -x`. Tags are read one by one: pastes are cut, and no entity is expanded."""

    _BEGINS = (
        "?xml ",
        "!DOCTYPE nvidia_smi_log",
        "nvidia_smi_log>",
        "gpu id=",
        "remapped_row",
        "ecc_errors>",
    )
    BEGIN = re.compile(rf"[ \t]*+<{_any(tuple(map(re.escape, _BEGINS)))}")
    TESTS = (like(rf"\n[ \t]*+<{_any(tuple(re.escape(form_of(begin)) for begin in _BEGINS))}"),)
    _TAG = re.compile(
        r"<(?P<name>\w{1,80})(?: id=\"(?P<id>[^\"<]{0,40})\")?>(?:(?P<value>[^<]*+)</(?P=name)>)?"
    )

    def start(self) -> None:
        """Begin before the first line."""
        super().start()
        self._prologue: list[str] = []  #: understood only if the document is nvidia-smi's
        self._own = False
        self._unclosed = ""

    def feed(self, line: str) -> bool:
        """Process the tags in one line."""
        if not line.lstrip().startswith("<"):
            name, self._unclosed = self._unclosed, ""
            if name:  # a value on a line of its own
                self.field(name, line.strip())
            return bool(name)
        self._unclosed = ""
        self._own |= "<nvidia_smi_log>" in line or (self.begins(line) and "?xml" not in line)
        if not self._own:
            self._prologue = [*self._prologue[-3:], line]
            return False
        understood(*self._prologue)
        self._prologue = []
        for tag in self._TAG.finditer(line):
            if tag["name"] == "gpu" and tag["id"]:
                self.gpu(tag["id"])
            elif tag["value"] is None:
                self.heading(tag["name"])
                self._unclosed = tag["name"]
            else:
                self.field(tag["name"], tag["value"].strip())
        return len(line) < LINE_CHARS_MAX
