"""Diagnose the hardware of GPU nodes from kernel logs, tools, samples, fabric state and probes together.

Sources contradict and complement each other: a gauge repeats the log, a recovery action refines an Xid, a
fatal switch error explains a GPU without a handle. So all inputs are first read, once and line by line, and
then evaluated. "Healthy" from one source never cancels a fault from another.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice

import msgspec

from gridagent.common.plural import plural
from gridagent.common.signals.host import HostEvent
from gridagent.common.signals.lines import LINE_CHARS_MAX, unwrap
from gridagent.common.signals.nvidia import Xid
from gridctl.diagnose.adhoc.probes import Probes
from gridctl.diagnose.gpu import fabric, nvlink, nvml, outputs
from gridctl.diagnose.gpu import xid as gpu_findings
from gridctl.diagnose.gpu.fabric import Fabrics
from gridctl.diagnose.gpu.gauges import GPUS_MAX, Gpu, Gpus
from gridctl.diagnose.gpu.output import Verdict
from gridctl.diagnose.gpu.outputs import Outputs
from gridctl.diagnose.gpu.past_faults import Past, past_of
from gridctl.diagnose.gpu.peers import odd_gpus
from gridctl.diagnose.gpu.query import QueryXml
from gridctl.diagnose.gpu.smi import Sample, record_sample
from gridctl.diagnose.gpu.tables import Columns
from gridctl.diagnose.gpu.tools import Tools
from gridctl.diagnose.host import routine, unknown
from gridctl.diagnose.host.kernel import WORDS, KernelLogs
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.normalise import normalised
from gridctl.diagnose.input.pieces import Line, Piece
from gridctl.diagnose.input.prefilter import Test, containing, like
from gridctl.diagnose.input.text import PROMPT, Scan, Sifted, all_lines, pieces_of, understood
from gridctl.diagnose.input.timestamps import When
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.classify import classify_event
from gridctl.rules.diagnosis import rule
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy, builtin

#: The first node that an input names, in the prefix of a kernel line or in an exporter's label.
_HOST = re.compile(
    r"^(?:<[0-9]{1,3}>)?(?:[A-Z][a-z]{2} [ 0-9][0-9] [0-9]{2}:[0-9]{2}:[0-9]{2}(?:\.[0-9]{1,9})?"
    r"|[0-9]{4}-[0-9]{2}-[0-9]{2}[T ]\S{8,24}) "
    r"(?P<wrapper>\S{1,255}) kernel: |\bHostname=\"(?P<label>[^\"\n]{1,255})\"",
    re.MULTILINE,
)
_SSH = re.compile(r"ssh (?:-[qtT] )*(?:[\w.-]{1,64}@)?(?P<host>\w[\w.-]{0,254}) ")
_RESET = re.compile(r"-smi\b[^|]{0,80} (?:-r|--gpu-?reset|reset)\b|^(?:sudo )?reboot\b")
_DECODER = json.JSONDecoder()
_UNNAMED_MAX = 4096
_PASTS_MAX = 65_536
_XML_HEAD_CHARS = 512
_BETWEEN_TAGS = re.compile(r"(?<=>)\s*(?=<)")
#: Makes a line of a system log out of a message.
_ANY_TIME = "Jan  1 00:00:00 node"
_DEPTH_MAX = 4
_HEAD_LINES = 50
#: Prefilter tests for the lines that may matter outside a table or section, incl. records and prompts.
_PREFILTER_TESTS: tuple[Test, ...] = (
    *map(containing, ("\n{", "\n[\n", *WORDS)),
    like(r"\n(?:\[?[\w.-]*@[^$#\n]*)?[$#] "),
    *fabric.PREFILTER_TESTS,
    *outputs.PREFILTER_TESTS,
)
#: Sources whose records hold kernel lines.
_KERNEL_SOURCES = ("kmsg", "kernel", "dmesg", "journal", "syslog", "")
#: Record kinds that report lost records.
_GAPS = ("gap", "cursorlost", "recordslost", "overrun")
_LINE_KEYS = ("line", "MESSAGE", "message", "msg", "log")
_HELD_CHARS_MAX = 8 << 20
_LINE_COST_CHARS = 160


def devices(
    inputs: Sequence[InputText], policy: DetectPolicy | None = None, sifted: list[Sifted] | None = None
) -> Iterator[Diagnosis]:
    """Return all diagnoses of the hardware and its drivers. `policy` defaults to the built-in one.

    `sifted` receives the prefiltered inputs, for later layers that search only for declared terms.
    """
    reader = Reader(policy or builtin(), node_of(inputs))
    read = [reader.read(input_text) for input_text in inputs]
    if sifted is not None:
        sifted += read
    return reader.findings()


def node_of(inputs: Iterable[InputText]) -> str:
    """Return the node that the inputs name, if only one; lines without a host name belong to it too."""
    found = (_first_host(input_text) for input_text in inputs)
    hosts = {host for host in found if host is not None}
    return hosts.pop() if len(hosts) == 1 else ""


def _first_host(input_text: InputText) -> str | None:
    read = normalised(input_text)
    # Normalising it all would be slow.
    for piece in chain(islice(pieces_of(read), 1), read.original.pieces()):
        if (" kernel: " in piece or 'Hostname="' in piece) and (match := _HOST.search(piece)):
            return match["wrapper"] or match["label"]
    return None


class Reader:
    """Read inputs one after the other, keeping what they report but not their text.

    Lines and samples without a host name are attributed to `node`.
    """

    def __init__(self, policy: DetectPolicy, node: str = "") -> None:
        self._policy = policy
        self._node = node
        self._remote = ""  #: the host on which the last command ran, through ssh
        self._kernel = KernelLogs(policy)
        self._gpus = Gpus(policy)
        self._fabric = Fabrics()
        self._probes = Probes()
        self._tools = Tools()
        self._outputs = Outputs(self._take)
        self._json = PrettyJson()
        self._past: dict[str, Past] = {}
        self._unnamed: list[tuple[float | None, Mapping[str, object]]] = []

    def read(self, input_text: InputText) -> Sifted:
        """Read one whole input, and return it prefiltered for later layers."""
        input_text = normalised(input_text)
        document = _decoded(text) if _begins_as_json(input_text) and (text := input_text.whole()) else None
        if document is not None:
            if self._document(document, ""):
                understood(input_text)
        else:
            self._kernel.lines += any(map(unknown.is_kernel_line, islice(all_lines(input_text), _HEAD_LINES)))
            self._one_line_xml(input_text)
        scan = Scan(input_text, _PREFILTER_TESTS if document is None else ())
        for piece, relevant in scan:
            if relevant or self._open:
                self._piece(piece, relevant)
        self._restart_at("")
        return scan.sifted()

    def _one_line_xml(self, input_text: InputText) -> None:
        """Read XML that has lost its line breaks, and is longer than a line may be."""
        if "<nvidia_smi_log><" in input_text.head(_XML_HEAD_CHARS) and (text := input_text.whole()):
            parser = QueryXml(self._node, "", self._take)
            if all(parser.feed(tag) for tag in _BETWEEN_TAGS.split(text[text.index("<nvidia_smi_log>") :])):
                understood(input_text)
            parser.end()

    @property
    def _open(self) -> bool:
        """Whether a tool's output is open, so that any next line may matter."""
        return self._outputs.open or self._json.open or self._fabric.open

    def _piece(self, piece: Piece, indexes: Sequence[int]) -> None:
        """Read the lines at `indexes`, and others while a table or section is open."""
        relevant = piece.lines(indexes)
        text = "\n".join(relevant)
        words = [word for word in WORDS if word in text]
        self._fabric.scan(text)
        lines: list[Line] = []
        after = 0
        for index, line in (*zip(indexes, relevant, strict=True), (len(piece.numbers), None)):
            while after < index and self._open and after < len(lines := lines or piece.lines()):
                self._line(lines[after], words)
                after += 1
            if line is not None:
                self._line(line, words)
            after = index + 1

    def _line(self, line: Line, words: Sequence[str]) -> None:
        host = line.host or self._remote or self._node
        if line.startswith("{") and (record := _decoded(line)) is not None:
            known = self._record(record, host)
        elif (lines := self._json.feed(line)) is not None:
            if lines and self._document(_decoded("\n".join(lines)), host):
                understood(*lines)
            return
        elif words and self._kernel.feed(line, host, words=words):
            known = True
        elif ("$ " in line or "# " in line) and (prompt := PROMPT.match(line)) and not Columns.begins(line):
            self._restart_at(prompt["command"])
            return
        elif ("-smi" in line or "dcgmi" in line) and (prompt := outputs.COMMAND.match(line)):
            self._restart_at(prompt["command"])
            known = True
        else:
            known = self._fabric.feed(line, host) or self._outputs.feed(line, host)
        if known:
            understood(line)

    def _restart_at(self, command: str) -> None:
        self._outputs.restart(command)
        self._fabric.command(command)
        self._json = PrettyJson()
        self._gpus.resets += _RESET.search(command) is not None
        self._remote = ssh["host"] if (ssh := _SSH.match(command)) else ""

    def _take(self, read: Sample | Verdict) -> None:
        if isinstance(read, Verdict):
            self._tools.take(read)
        else:
            self._gpus.feed(read if read.host else msgspec.structs.replace(read, host=self._node))

    def _document(self, document: object, host: str) -> bool:
        """Read a JSON document; return whether all of it was recognised."""
        known = [
            self._record(item, host) for item in (document if isinstance(document, list) else [document])
        ]
        return bool(known) and all(known)

    def _remember(self, record: object) -> bool:
        pasts = list(past_of(record))
        for name, past in pasts:
            if name in self._past or len(self._past) < _PASTS_MAX:
                self._past[name] = past
        return bool(pasts)

    def _record(self, record: object, host: str, depth: int = 0) -> bool:
        """Dispatch a JSON object: a log line, a tool's report, a sample, a probe, fabric state or a history.

        Return whether it was recognised. `host` is that of the line or record around it.
        """
        if not isinstance(record, dict):
            return False
        named = (record.get(name) for name in ("host", "node", "hostname", "_HOSTNAME"))
        host = next((name[:255] for name in named if name and isinstance(name, str)), host or self._node)
        if (line := _kernel_line(record)) is not None:
            if (priority := record.get("PRIORITY")) in tuple("01234567"):  # the journal's level
                line = f"<{priority}>{line}"
            journal = "MESSAGE" in record or "source" in record
            return self._kernel.feed(line, host, _time_s(record)) or (journal and self._routine(line))
        if "_TRANSPORT" in record and (line := _text(record.get("MESSAGE"))) is not None:
            return not unknown.sounds_like_fault(f"{_ANY_TIME} {record.get('SYSLOG_IDENTIFIER')}: {line}")
        if self._probes.feed(record) or self._outputs.document(record, host):
            return True
        if key_of(str(record.get("kind", record.get("event", "")))[:40]) in _GAPS:
            seen = f"records were lost: {record.get('records', 'count unknown')}"
            self._kernel.machine.take(host, When(), HostEvent(says="gap"), seen)
            return True
        if sample := record_sample(record):
            self._take(msgspec.structs.replace(sample, host=sample.host or host))
        elif record.get("source") == "dcgm" and "value" in record:
            if len(self._unnamed) < _UNNAMED_MAX:
                self._unnamed.append((_time_s(record), record))
            return True
        elif self._fabric.node(host).document(record):
            return True
        return any([sample, self._remember(record), self._inner(record, host, depth)])

    def _routine(self, message: str) -> bool:
        """Count a kernel message that no rule knows; return whether it is routine."""
        self._kernel.lines += 1
        return routine.is_routine(unwrap(message).message) and not unknown.sounds_like_fault(message)

    def _inner(self, record: Mapping[str, object], host: str, depth: int) -> bool:
        """Read the records and lines in the lists of a record; return whether they were recognised."""
        lists = [value for value in record.values() if isinstance(value, list)]
        items = [item for value in lists for item in value if depth < _DEPTH_MAX]
        records = [self._record(item, host, depth + 1) for item in items if isinstance(item, dict)]
        lines = [self._kernel.feed(item, host) for item in items if isinstance(item, str)]
        return all(records) and any(records + lines)

    def findings(self) -> Iterator[Diagnosis]:
        """Return the diagnoses of everything that was read. Call once, at the end."""
        self._name_unnamed()
        self._gauges()
        advised = self._advise()
        incidents = self._kernel.incidents
        self._kernel.close()
        window_s = self._policy.thresholds.chain.window_s
        found = list(gpu_findings.findings(incidents, self._past, window_s))
        found += nvml.findings(list(self._gpus), self._policy, advised)
        found += self._fabric.findings(list(self._gpus))
        found += nvlink.findings(list(self._gpus))
        found += self._host_diagnoses(found)
        found = list(self._kernel.notices.among(found))
        if self._gpus.dropped:
            found.append(rule("smi.too_many", [f"{self._gpus.dropped} samples beyond {GPUS_MAX} GPUs"]))
        return iter(found or list(odd_gpus(list(self._gpus))) or self._all_clear())

    def _host_diagnoses(self, found: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
        """Yield the host, probe and tool diagnoses, except those that a GPU's diagnosis explains."""
        machine = self._kernel.machine
        hosts = machine.hosts()
        hung = {host: machine.hung(host) for host in hosts}
        around = list(self._kernel.host_diagnoses(self._tools.suspect))
        probes = list(self._probes.findings(hung))
        stuck = any(d.kind == "driver_unresponsive" for d in probes) and any(hung.values())
        decisive = any(d.preempt_job and d.fault != "fabric" for d in found)
        for diagnosis in around:
            name = diagnosis.why.rule
            if name == "query.hung" and (stuck or decisive):
                continue
            if name == "driver.reset_required" and (
                stuck or decisive or any(d.why.rule == "query.hung" for d in around)
            ):
                continue
            yield diagnosis
        yield from probes
        fatal_switch = any(d.kind == "nvswitch_fatal" for d in around)
        yield from self._tools.findings(list(self._gpus), fatal_switch, found)

    def _all_clear(self) -> Iterator[Diagnosis]:
        """Yield an all-clear for each kind of input that was understood, if any."""
        gpus = list(self._gpus)
        clear = [*nvml.all_clear(gpus), *self._tools.all_clear()]
        if linked := [gpu for gpu in gpus if nvlink.links_up(gpu)]:
            up = sum(map(nvlink.links_up, linked))
            clear.append(
                rule("fabric.healthy", [f"{up} links of {plural(len(linked), 'GPU')} are up"], count=0)
            )
        elif not any(gpu.checked for gpu in gpus):
            clear += self._fabric.all_clear()
        yield from clear
        if gpus and not self._kernel.lines and not any(diagnosis.kind == "none" for diagnosis in clear):
            yield rule("smi.no_health", [f"{plural(len(gpus), 'GPU')} read"], count=len(gpus))
        if self._kernel.lines or self._kernel.incidents.historic:
            yield gpu_findings.all_clear(self._kernel.incidents, self._kernel.lines)
        if self._probes.seen:
            yield rule("probe.healthy", ["no probe missed its deadline"], count=0)

    def _name_unnamed(self) -> None:
        """Treat DCGM records with a value but no field name as the Xid gauge, if the kernel logged Xids."""
        if not self._kernel.incidents.logged_xids:
            return
        for t_s, record in self._unnamed:
            sample = record_sample({**record, "xid": record.get("value")})
            if sample is not None:
                self._take(msgspec.structs.replace(sample, t_s=t_s))

    def _gauges(self) -> None:
        """Turn the changes of Xid gauges into events, unless the kernel log already has them."""
        incidents = self._kernel.incidents
        window_s = hardware().limit("incident", "gauge_window_s")
        for gpu in self._gpus:
            for t_s, xid in gpu.onsets:
                when = When(unix_s=t_s)
                if incidents.was_logged(gpu.pci, xid, when, window_s):
                    continue
                event = Xid(pci=gpu.pci or gpu.name, xid=xid, text="")
                meaning = classify_event(self._policy, event)
                if meaning is not None and meaning.preempt and gpu.recovery == 0:
                    # The gauge keeps old Xids, and the driver requests no action now.
                    meaning = msgspec.structs.replace(
                        meaning, severity="warning", action="observe", preempt=False, when="none"
                    )
                message = f"the last-Xid gauge changed to {xid} on {gpu.label}"
                incidents.feed(gpu.host, when, event, message, cause=meaning)

    def _advise(self) -> set[Gpu]:
        """Merge the driver's recovery actions into the GPUs' incidents; return those GPUs."""
        incidents = self._kernel.incidents
        advised = set()
        for gpu in self._gpus:
            name = gpu.pci or gpu.name
            if gpu.recovery and incidents.has_hardware_incident(gpu.host, name):
                event = Xid(pci=name, xid=154, recovery_action=gpu.recovery)
                self._kernel.event(
                    gpu.host, When(), event, f"recovery action {gpu.last.get('recovery_action')}"
                )
                advised.add(gpu)
        return advised


def _begins_as_json(input_text: InputText) -> bool:
    """Return whether the input may be one JSON document. A kernel line "[ 12.5] x" only begins like one."""
    begins = (text for piece in input_text.pieces() if (text := piece.lstrip()))
    text = next(begins, "")
    if text[:1] not in ("{", "["):
        return False
    line = text.partition("\n")[0]
    try:
        _, end = _DECODER.raw_decode(line)
    except (ValueError, RecursionError):
        return True
    return not line[end:].strip()


def _decoded(text: str) -> object:
    try:
        return msgspec.json.decode(str(text))
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None


def _kernel_line(record: Mapping[str, object]) -> str | None:
    """Return the kernel log line in a record, or None."""
    # Any process can log under the name "kernel", but only journald sets `_TRANSPORT`.
    if record.get("_TRANSPORT", "kernel") != "kernel":
        return None
    if "apiVersion" in record:  # an event of Kubernetes, which has its own reader
        return None
    source = record.get("source", record.get("SYSLOG_IDENTIFIER", ""))
    if not isinstance(source, str) or source.lower() not in _KERNEL_SOURCES:
        return None
    return next((line for name in _LINE_KEYS if (line := _text(record.get(name))) is not None), None)


def _text(value: object) -> str | None:
    """Return a value as text, also the byte array that journalctl makes of an unprintable message."""
    if isinstance(value, list) and 0 < len(value) <= LINE_CHARS_MAX:
        if all(type(byte) is int and 0 <= byte < 256 for byte in value):
            return bytes(value).decode("utf-8", "replace")
        return None
    return value if isinstance(value, str) else None


def _time_s(record: Mapping[str, object]) -> float | None:
    sample = record_sample(
        {**{k: v for k, v in record.items() if isinstance(v, str | int | float)}, "gpu": 0, "xid": 0}
    )
    micros = record.get("__REALTIME_TIMESTAMP")
    if isinstance(micros, str) and micros.isdecimal() and len(micros) < 20:
        return int(micros) / 1e6
    return sample.t_s if sample else None


class PrettyJson:
    """Collects each host's JSON document among other output. One begins with a bracket on its own line."""

    def __init__(self) -> None:
        self._lines: dict[str, list[Line]] = {}
        self._depth: dict[str, int] = {}
        self._held_chars = 0

    @property
    def open(self) -> bool:
        """Whether any next line may belong to a document."""
        return bool(self._lines)

    def feed(self, line: Line) -> list[Line] | None:
        """Return a document's lines at its last, [] before that, and None for a line of something else."""
        host, text = line.host, line.strip()
        if host not in self._lines and line not in ("{", "["):
            return None
        stray = not line.startswith((" ", "\t", '"', "}", "]", "{")) and line not in ("[", "")
        if stray or self._held_chars > _HELD_CHARS_MAX:
            self._release(host)
            return None
        self._lines.setdefault(host, []).append(line)
        self._held_chars += len(line) + _LINE_COST_CHARS
        self._depth[host] = self._depth.get(host, 0) + text.endswith(("{", "[")) - text.startswith(("}", "]"))
        return [] if self._depth[host] > 0 else self._release(host)

    def _release(self, host: str) -> list[Line]:
        lines = self._lines.pop(host, [])
        self._depth.pop(host, None)
        self._held_chars -= sum(len(line) + _LINE_COST_CHARS for line in lines)
        return lines
