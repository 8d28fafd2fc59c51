"""Parse the table of a bare `nvidia-smi`, in the layouts of all drivers, whole or cut."""

import re

from gridctl.diagnose.gpu.output import Output
from gridctl.diagnose.gpu.smi import Named, reading
from gridctl.diagnose.input.prefilter import like

_FIRST = (
    r"\| *+(?P<index>[0-9]{1,3}) ++(?P<name>[^|]{1,80})\| *+"
    r"(?P<pci>[0-9A-Fa-f]{4,8}:[0-9A-Fa-f:.]{7}|ERR!)[^|]{0,20}\|(?P<ecc>[^|]{1,40})\|"
)
_SECOND = (
    r"\| *+(?P<fan>[0-9]{1,3}%|N/A|ERR!) ++(?P<temp>[0-9]{1,3}C|N/A|ERR!) ++(?P<pstate>P[0-9]{1,2}|N/A|ERR!) "
    r"(?P<power>[^|]{1,60})\|(?P<memory>[^|]{1,60})\| *+(?P<util>[^| ]{1,8})(?P<mode>[^|]{0,40})\|"
)
_DATE = r"(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun) [A-Z][a-z]{2} +[0-9]{1,2} [0-9:]{8} [0-9]{4}\s*$"
_MIG = re.compile(
    r"\| *+(?P<index>[0-9]{1,3})(?: ++[0-9]{1,3}){3} *+\|[^|]{1,60}\| *+[0-9]{1,3} ++(?P<ecc>[^| ]{1,20})"
)
_USED = re.compile(r" *+([0-9]{1,9})MiB")
_MODE = re.compile(r"\| ++\| ++\| *+(?P<mode>[\w/!*]{1,12}) *+\|")
#: Rules, headings, the second line of a MIG device, and the processes.
_REST = re.compile(
    r"[+|][-=+| ]*$|\| *+(?:NVIDIA-SMI |GPU +(?:Name|GI|PID)|Fan +Temp|(?:Compute p|P)rocesses:|MIG devices:"
    r"|No (?:running|MIG) |ID +ID |\| ++\| *+(?:MIG M\.|ECC)|\| *+[0-9]+MiB|[0-9]{1,3} [^|]*\|\s*$)"
)


class Summary(Output):
    """Each GPU has two or three lines; the last cell of the first counts its uncorrected errors."""

    BEGIN = re.compile(rf" *+(?:\| NVIDIA-SMI [0-9]|\| GPU +Name |{_DATE}|{_FIRST}|{_SECOND})")
    TESTS = (like(r"\n *+(?:\||(?:Mon|Tu|W|Thu|Fri|St|Sun) [A-Z][a-z]* +:: )"),)
    _FIRST_LINE, _SECOND_LINE, _DATE_LINE = map(re.compile, (_FIRST, _SECOND, _DATE))

    def start(self) -> None:
        """Begin before the first GPU."""
        self._named: Named = []
        self._whole = False

    def feed(self, line: str) -> bool:
        """Process one line."""
        line = line.strip()
        if row := self._FIRST_LINE.match(line):
            self.end()
            name, ecc = re.sub(r" +(?:On|Off|N/A|TCC|WDDM)$", "", row["name"].strip()), row["ecc"].strip(" *")
            self._named = [("index", row["index"]), ("pci", row["pci"]), ("product", name), ("listed", True)]
            self._named += reading("bus id", "ERR!", "field:bus id") if row["pci"] == "ERR!" else []
            self._named += [] if ecc in ("On", "Off", "N/A") else [("ecc_dbe_total", ecc)]
        elif row := self._SECOND_LINE.match(line):
            if self._whole:
                self.end()
            known = (("temp_c", row["temp"]), ("pstate", row["pstate"]), ("util_pct", row["util"]))
            self._named += [pair for pair in known if pair[1] != "N/A"]
            self._named += [
                p for name in ("fan", "power", "memory", "mode") for p in reading(name, row[name])
            ]
            if used := _USED.match(row["memory"]):
                self._named.append(("mem_used_mib", used[1]))
            self._whole = True
        elif row := _MIG.match(line):
            self.end()
            if row["ecc"] not in ("0", "N/A"):
                self.sample([("index", row["index"]), ("ecc_dbe_total", row["ecc"])])
        elif (row := _MODE.match(line)) and self._whole:
            self._named += [] if row["mode"] == "N/A" else [("mig", row["mode"])]
        else:
            return bool(_REST.match(line) or self._DATE_LINE.match(line))
        return True

    def end(self) -> None:
        """End the current GPU."""
        self.sample(self._named)
        self._named, self._whole = [], False
