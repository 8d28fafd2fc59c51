"""Hand each line to the parser of the output that its host is printing. Hosts' lines may be interleaved."""

import re
from collections.abc import Callable, Mapping

from gridctl.diagnose.gpu import dcgm, errors, links, query, rocm, tables
from gridctl.diagnose.gpu.lspci import Lspci
from gridctl.diagnose.gpu.output import Output, Verdict
from gridctl.diagnose.gpu.smi import Sample
from gridctl.diagnose.gpu.summary import Summary
from gridctl.diagnose.input.prefilter import Test, like

_PARSERS: tuple[type[Output], ...] = (
    query.QueryText,
    query.QueryXml,
    Summary,
    links.LinkList,
    links.Topology,
    links.LinkStatus,
    dcgm.Diagnostic,
    dcgm.Tree,
    rocm.AmdSmi,
    rocm.AmdSummary,
    rocm.RocmSmi,
    Lspci,
    tables.Columns,
    tables.Exporter,
    tables.Table,
)
#: A tool's command line, after any prompt or none.
COMMAND = re.compile(
    r"(?:.{0,80}[$#>%] )?(?:sudo )?(?:[A-Z_]{1,40}=\S{0,100} ){0,4}"
    r"(?P<command>(?:nvidia-smi|dcgmi|amd-smi|rocm-smi)(?:(?: [a-z-]{3,12})?(?: +[-|].*)?))\s*$"
)
PREFILTER_TESTS: tuple[Test, ...] = (
    *(test for parser in _PARSERS for test in parser.TESTS),
    *errors.PREFILTER_TESTS,
    like(r"\n(?:[^\n]{0,100}[$#>%] )?(?:suo )?(?:[A-Z_]+=\S* ){0,4}(?:nvii-smi|gmi|m-smi|rom-smi)"),
)
#: An output ends after this many lines in a row that are not its own.
_STRAYS_MAX = 40
_HOSTS_MAX = 8192
_JSON_KEYS = {"DCGM GPU Diagnostic", "DCGM Diagnostic", "iterations", "body", "gpu", "gpu_data"}


class Outputs:
    """The outputs that are being read, one for each host."""

    def __init__(self, take: Callable[[Sample | Verdict], None]) -> None:
        self._take = take
        self._command = ""
        self._open: dict[str, Output] = {}
        self._strays: dict[str, int] = {}
        self._headless = False  #: the command prints rows without a header

    @property
    def open(self) -> bool:
        """Whether any next line may matter."""
        return self._headless or bool(self._open)

    def restart(self, command: str = "") -> None:
        """End all outputs; those of `command` follow."""
        for host in list(self._open):
            self._end(host)
        self._command = command
        self._headless = bool(tables.Table("", command, self._take).names)

    def feed(self, line: str, host: str) -> bool:
        """Process one line; return whether it was understood."""
        if not line.strip():
            return False
        if error := errors.error_of(line, host, self._command):
            self._take(error)
            return True
        current = self._open.get(host)
        if current is not None and current.feed(line):
            self._strays[host] = 0
            return True
        parser = next((parser for parser in _PARSERS if parser.begins(line)), None)
        if parser is None and current is None and self._headless:
            parser = tables.Table
        if parser is not None and type(current) is not parser:
            self._end(host)
            if len(self._open) >= _HOSTS_MAX:
                self._end(next(iter(self._open)))
            self._open[host], self._strays[host] = parser(host, self._command, self._take), 0
            return self._open[host].feed(line)
        if current is not None:
            self._strays[host] += 1
            if self._strays[host] >= _STRAYS_MAX:
                self._end(host)
                self._headless = False
        return False

    def document(self, document: Mapping[str, object], host: str) -> bool:
        """Process a JSON object; return False if no GPU tool prints it."""
        if not any(key in _JSON_KEYS or key.startswith("card") for key in document):
            return False
        parsers = (dcgm.CheckParser(host, "", self._take), rocm.AmdSmi(host, "", self._take))
        return any(parser.document(document) for parser in parsers)

    def _end(self, host: str) -> None:
        if output := self._open.pop(host, None):
            del self._strays[host]
            output.end()
