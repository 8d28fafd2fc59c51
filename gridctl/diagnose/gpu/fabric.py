"""Diagnose the NVLink fabric: GPU registration, the fabric manager, IMEX, links that are up but unused.

What is normal depends on the board: without an NVSwitch there is nothing to manage, and every field is N/A.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from gridagent.common.plural import plural
from gridagent.common.signals.lines import KernelLine, unwrap
from gridagent.common.signals.values import number
from gridctl.diagnose.gpu.gauges import Gpu
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.prefilter import Test, containing, form_of, like
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import clean, rule
from gridctl.rules.hardware import hardware

_FEW = 4
_LINKS_MAX = 4096
_PLAIN = re.compile(
    r"\s{0,16}(?:gpu|GPU) ?(?P<index>[0-9]{1,3}): state ?= ?(?P<state>[\w ]{1,40}?),? "
    r"status ?= ?(?P<status>[\w /]{1,60}?)\s*$"
)
_SERVICE = re.compile(
    r"nvidia-fabricmanager\.service: (?:Main process exited|Control process exited|Failed with result|"
    r"Deactivated successfully|A process of this unit has been killed)"
    r"|Job for nvidia-fabricmanager\.service failed|Unit nvidia-fabricmanager\.service entered failed"
)
_START = re.compile(
    r"(?P<word>Failed to start|Started|Stopped|Stopping) "
    r"(?:nvidia-fabricmanager\.service|NVIDIA fabric manager)",
    re.IGNORECASE,
)
_ACTIVE = re.compile(r"\s{1,20}Active: (?P<state>[a-z]{4,20}) \(")
_IS = re.compile(
    r"nvidia-fabricmanager(?:\.service)?(?: is|:|=)? ?"
    r"(?P<state>active|inactive|failed|dead|activating|running)\b"
)
_STATES = ("active", "inactive", "failed", "activating", "deactivating", "unknown")
_IMEX = re.compile(r"(?:.{0,200})\bIMEX (?:daemon )?status is (?P<status>-?[0-9]{1,4})\b")
#: The manager's own log: its level, and the message.
_OWN_LOG = re.compile(
    r"\[\w{3} [ 0-9]{1,2} [0-9]{4} [0-9:]{8}\] \[(?P<level>[A-Z]{4,8})\] \[tid [0-9]{1,9}\] "
)
_MISMATCH = "driver interface version"
_FAILURE = re.compile(r"(?i:fail|error|abort|timed? ?out|not trained)")
_UNIT = re.compile(r"\W{0,3}(?P<unit>[\w@.-]{1,100})\.service - ")
_STATUS = re.compile(r"\s+(?:Loaded|Process|Main PID|Tasks|Memory|CPU|CGroup|Docs|Invocation): |\s+[└├]─")
_MANAGERS = ("", "nv-fabricmanager", "nvidia-fabricmanager", "nvidia-fabricmanager-start.sh")
_REGISTRATION = {"fabric_state", "fabric_status"}
_NOTHING = "NV_WARN_NOTHING_TO_DO"
#: Racks whose nodes share one NVLink domain, so that IMEX and the fabric matter beyond the node.
_RACKS = ("GB200", "GB300", "NVL72", "NVL36", "VR200")
_MULTI_NODE = re.compile(rf"\b(?:{'|'.join(_RACKS)})\b")
#: Models whose boards of eight have NVSwitches. A rack's are managed from its switch trays.
_SWITCHED = re.compile(r"[AH][18]00.{0,8}(?:SXM|HBM3)|\bH(?:200|20|800)\b(?! NVL| PCI)|\bB[123]00|V100-SXM3")
_UNSWITCHED_MAX = 4
#: Cards that never sit on a board with NVSwitches.
_CARD = re.compile(r"GeForce|RTX|PCI[Ee]|\b(?:T4|L4|L40S?|A10G?|A40)\b")
#: An NVSwitch as lspci lists it.
_BRIDGE = re.compile(r"Bridge(?: \[0680\])?: NVIDIA Corporation .{0,40}(?:NVSwitch|\b(?:1ac2|1af1|22a3)\b)")
_NVLINK5 = "Detected NVL5+ system"
_NO_MODULE = re.compile(r"\bib_umad\b.{0,40} not (?:been )?(?:loaded|found)")
_WORDS = (
    "fabricmanager", "fabric manager", "state=", "state =", "IMEX", "Active: ", _NOTHING, "] [tid ",
    ".service - ", "Message payload details", _NVLINK5, "ib_umad",
)  # fmt: skip
#: Prefilter tests for the lines that this module reads.
PREFILTER_TESTS: tuple[Test, ...] = (
    *map(containing, (*_WORDS, "NVL", "VR", ": NVIDIA Corporation ")),
    like(r"(?<![.=] )(?<![.=])GB"),  # GB200 without its digits, but not a size such as "61.3 GB"
    like(rf"\n[^\S\n]*+(?:{'|'.join(map(form_of, _STATES))})[^\S\n]*+\n"),
)
_HOSTS_MAX = 8192
_STATUS_LINES = 16


class Fabrics:
    """The fabric state of each node."""

    def __init__(self) -> None:
        self._nodes: dict[str, Fabric] = {}
        self._multi_node = False
        self._first_named = ""
        self._bridged = False  #: lspci lists an NVSwitch
        self._asked = False  #: the command asked systemd about the fabric manager
        self._words: Sequence[str] = _WORDS  #: the keywords that may occur in the lines that follow
        self._status_lines = 0  #: how many of the next lines may be details of systemctl status

    @property
    def open(self) -> bool:
        """Whether any next line may matter."""
        return self._status_lines > 0

    def command(self, command: str) -> None:
        """Set the command whose output follows."""
        self._asked, self._status_lines = "fabricmanager" in command and "systemctl" in command, 0
        for node in self._nodes.values():
            node.service = self._asked

    def scan(self, text: str) -> None:
        """Scan the upcoming text for the keywords that `feed` needs, and for a multi-node rack's name."""
        self._words = [word for word in _WORDS if word in text]
        self._bridged = self._bridged or ("Bridge" in text and _BRIDGE.search(text) is not None)
        if not self._multi_node and any(word in text for word in _RACKS):
            self._multi_node = _MULTI_NODE.search(text) is not None

    def feed(self, line: str, host: str) -> bool:
        """Process one line; return False if it is not about the fabric."""
        if self._status_lines:
            self._status_lines -= 1
            if _STATUS.match(line):
                return True
        if line.strip() not in _STATES and not any(word in line for word in self._words):
            return False
        if (unit := _UNIT.match(line)) and unit["unit"] == "nvidia-fabricmanager":
            self._status_lines = _STATUS_LINES
        # Lines without a host are taken to be of the first that a system log names.
        named = unwrap(line).host
        self._first_named = self._first_named or named
        return self.node(named if named and named != self._first_named else host).feed(line[:1000])

    def node(self, host: str) -> "Fabric":
        """Return the state of a node; beyond a limit, nodes share one."""
        host = host if host in self._nodes or len(self._nodes) < _HOSTS_MAX else ""
        if host not in self._nodes:
            self._nodes[host] = Fabric(self._asked)
        return self._nodes[host]

    def findings(self, gpus: Sequence[Gpu]) -> Iterator[Diagnosis]:
        """Yield the diagnoses of all nodes, also using the registration state in the samples of `gpus`."""
        by_host: dict[str, list[Gpu]] = {host: [] for host in self._nodes}
        for gpu in gpus:
            by_host.setdefault(gpu.host, []).append(gpu)
        if "" in self._nodes:  # it has the lines of the first host that a system log names
            self._nodes[""].switched |= _has_switches(by_host.get(self._first_named, []))
        if self._bridged and len(self._nodes) == 1:  # of several hosts, it may be another's
            next(iter(self._nodes.values())).switched = True
        for host, own in by_host.items():
            for found in self._nodes.get(host, Fabric()).findings(own, self._multi_node):
                events = [{"node": host, **event} for event in found.events or [{}]] if host else found.events
                yield msgspec.structs.replace(found, events=events)

    def all_clear(self) -> Iterator[Diagnosis]:
        """Yield an all-clear if anything about the fabric was read."""
        if seen := [node for node in self._nodes.values() if node.seen]:
            yield rule("fabric.healthy", (line for node in seen for line in node.evidence), count=0)


class Fabric:
    """Collect the fabric state of one node."""

    def __init__(self, service: bool = False) -> None:
        self.manager = ""  #: the latest state: up, down or nothing (to do)
        self.evidence: list[str] = []
        self.states: dict[int, tuple[str, str]] = {}  #: index -> state and status, if not from a sample
        self.imex: list[str] = []
        self.topology: list[dict[str, object]] = []
        self.errors: dict[str, list[str]] = {}  #: rule -> lines of the manager since it last started
        self.switched = False  #: the board is known to have NVSwitches
        self.service = service  #: the lines that follow are about the fabric manager's service

    def feed(self, line: str) -> bool:
        """Process one line; return False if it is not about the fabric."""
        if line.strip() in _STATES:
            if self.service:
                state = line.strip()
                self._set_manager_state(
                    "up" if state == "active" else "down", f"nvidia-fabricmanager is {state}"
                )
            return self.service
        if unit := _UNIT.match(line):
            self.service = unit["unit"] == "nvidia-fabricmanager"
            return self.service
        return self._start_script(line) or self._parse_keyword_line(line) or self._own_line(line)

    def _start_script(self, line: str) -> bool:
        """Process a line of the script that starts the manager on boards with fifth-generation NVLink."""
        missing = _NO_MODULE.search(line) and (self.switched or "fabric" in line)
        if not (missing or _NVLINK5 in line) or unwrap(line).program not in _MANAGERS:
            return False
        self.switched = True
        if missing:
            self._set_manager_state("nothing", line)
        return True

    def _own_line(self, line: str) -> bool:
        """Process a line that the manager wrote, to its own log or to the journal."""
        own, record = _OWN_LOG.match(line), unwrap(line)
        mismatch = _MISMATCH in line and record.program in _MANAGERS
        if not own and not mismatch and record.program not in _MANAGERS[1:]:
            return line.startswith("Message payload details")
        failed = own["level"] in ("ERROR", "FATAL", "CRITICAL") if own else _FAILURE.search(record.message)
        if "Successfully configured all" in line:
            self._set_manager_state("up", line)
        elif mismatch or failed:
            lines = self.errors.setdefault("fabric.mismatch" if mismatch else "fabric.manager_error", [])
            lines += [clean(line)][: _FEW - len(lines)]
        elif own and own["level"] != "INFO":
            return False
        return True

    def _parse_keyword_line(self, line: str) -> bool:
        if match := _PLAIN.match(line):
            if len(self.states) < _LINKS_MAX:
                self.states[int(match["index"])] = (match["state"], match["status"])
        elif _NOTHING in line and unwrap(line).program in _MANAGERS:
            self._set_manager_state("nothing", line)
        elif (imex := _IMEX.match(line)) and int(imex["status"]) < 0:
            self.imex = [*self.imex, clean(line)][:_FEW]
        elif self.service and (active := _ACTIVE.match(line)):
            self._set_manager_state("up" if active["state"] == "active" else "down", line)
        elif state := _IS.match(line):
            self._set_manager_state("up" if state["state"] in ("active", "running") else "down", line)
        elif not self._system(unwrap(line), line):
            return False
        return True

    def _system(self, record: KernelLine, line: str) -> bool:
        """Process a systemd line about the fabric manager; lines of other programs are not trusted."""
        if record.program not in ("", "systemd"):
            return False
        started = _START.match(record.message)
        if started and started["word"].lower() == "started":
            self._set_manager_state("up", line)
        elif started or _SERVICE.match(record.message):
            if self.manager != "nothing":
                self._set_manager_state("down", line)
        elif "nvidia-fabricmanager.service" in record.message[:80]:
            self.service = True
            return not _FAILURE.search(record.message)  # an unknown failure must not pass as read
        else:
            return False
        return True

    def document(self, document: Mapping[str, object]) -> bool:
        """Process a JSON document; return False if it is not about the fabric or its links."""
        keys = {key_of(str(name)): value for name, value in document.items()}
        about = [key for key in keys if "nvlink" in key or "fabric" in key or "p2p" in key]
        if "isp2p" in keys:  # an entry of torch's flight recorder, which tells a message from a collective
            return False
        if not any(isinstance(keys[key], list | bool | int) or "manager" in key for key in about):
            return False  # a domain's name alone does not show its health
        if len(self.topology) < _LINKS_MAX:
            self.topology.append(dict(document))
        manager = next((v for k, v in keys.items() if "fabricmanager" in k and isinstance(v, str)), None)
        if manager is not None:
            self._set_manager_state(
                "up" if manager.lower() in ("active", "running", "ok") else "down",
                f"fabric manager: {manager}",
            )
        states, statuses = keys.get("fabricstate"), keys.get("fabricstatus")
        if isinstance(states, list) and isinstance(statuses, list):
            for index, (state, status) in enumerate(zip(states[:64], statuses[:64], strict=False)):
                self.states[index] = (str(state)[:60], str(status)[:60])
        return True

    def findings(self, gpus: Sequence[Gpu], multi_node: bool) -> Iterator[Diagnosis]:
        """Yield the diagnoses, also using the registration state in the samples of `gpus`."""
        states = [
            _State(gpu.index, gpu.pci, *_state_and_status(gpu))
            for gpu in gpus
            if gpu.last.keys() & _REGISTRATION and not gpu.unreadable.keys() & _REGISTRATION
        ]
        states += [_State(index, "", *pair) for index, pair in self.states.items()]
        known = [state for state in states if state.outcome != "unknown"]
        bad = [state for state in states if state.outcome != "ok"]
        multi_node = multi_node or any(_clustered(gpu) for gpu in gpus)
        if self.manager == "down" and not (self.switched or known) and _are_cards(gpus):
            yield rule(
                "fabric.not_applicable", [*self.evidence, f"{gpus[0].product} needs no fabric manager"]
            )
        elif self.manager in ("down", "nothing"):
            yield self._manager(states, known, self.switched or _has_switches(gpus))
        elif bad and (known or not any(gpu.checked for gpu in gpus)):
            yield _registration(bad, known)
        if self.imex:
            yield rule("imex.down" if multi_node else "imex.not_applicable", self.imex)
        yield from self._fallback()
        yield from self._links_down()
        if self.manager != "nothing":
            yield from (rule(name, lines) for name, lines in self.errors.items())

    @property
    def seen(self) -> bool:
        """Whether the input showed a state of the fabric; a log that only begins shows none."""
        return bool(self.manager or self.states or self.topology or self.imex)

    def _manager(self, states: list["_State"], known: list["_State"], switched: bool) -> Diagnosis:
        if self.manager == "nothing" and switched:
            return rule("fabric.no_switches", self.evidence)
        if self.manager == "nothing":
            return rule("fabric.nothing_to_do" if known else "fabric.not_applicable", self.evidence)
        if states and not known and not switched:
            return rule("fabric.not_applicable", [*self.evidence, "no GPU reports a fabric"])
        bad = [state for state in states if state.outcome != "ok"]
        seen = [*self.evidence, *(state.text for state in bad)]
        return rule("fabric.manager_down", seen, events=[state.event for state in bad])

    def _fallback(self) -> Iterator[Diagnosis]:
        for document in self.topology:
            seen = list(_unreached(document)) + list(_slow(document))
            if seen:
                host = document.get("host") or document.get("node")
                events: list[dict[str, object]] = [{"node": str(host)[:255]}] if host else []
                yield rule("fabric.fallback", seen, events=events)

    def _links_down(self) -> Iterator[Diagnosis]:
        links: dict[str, list[bool]] = {}
        for document in self.topology:
            active = next(
                (v for k, v in document.items() if "link" in key_of(str(k)) and isinstance(v, list)), []
            )
            counts = [number(value) for value in active[:64]]
            most = max((count for count in counts if count is not None), default=0)
            for index, count in enumerate(counts):
                if count is not None and most:
                    links[str(index)] = [True] * int(min(count, 64)) + [False] * int(min(most - count, 64))
        any_up = any(any(states) for states in links.values())
        down = {name: states.count(False) for name, states in links.items() if not all(states)}
        if down and any_up:
            events: list[dict[str, object]] = [{"gpu": name, "links_down": n} for name, n in down.items()]
            seen = [f"GPU {name}: {plural(n, 'NVLink')} down" for name, n in down.items()]
            yield rule("fabric.links_down", seen, count=len(down), events=events)

    def _set_manager_state(self, manager: str, line: str) -> None:
        if manager == "up":
            self.errors = {}
        if manager != self.manager:
            self.evidence = []
        self.manager = manager
        if len(self.evidence) < _FEW:
            self.evidence.append(clean(line))


class _State:
    """The fabric registration of one GPU. State alone is not enough: Status must be Success."""

    def __init__(self, index: int | None, pci: str, state: str, status: str) -> None:
        words = key_of(state), key_of(status).removeprefix("nvml")
        if (words[1] == "success" and words[0] in ("completed", "na", "")) or words == ("completed", ""):
            self.outcome = "ok"
        elif words[0] == "completed":
            self.outcome = "failed" if words[1] not in ("na", "") else "unknown"
        elif words[0] in ("inprogress", "notstarted"):
            self.outcome = "not_ready"
        elif not words[0] and words[1] not in ("na", ""):
            self.outcome = "failed"
        else:
            self.outcome = "unknown" if words[0] in ("na", "notsupported", "") else "failed"
        self.pci = pci
        name = f"GPU {index}" if index is not None else f"GPU {pci}"
        self.text = f"{name}: state {state or '-'}, status {status or '-'}"
        self.event: dict[str, object] = {"index": index, "pci": pci or None, "registration": self.outcome}


def _state_and_status(gpu: Gpu) -> tuple[str, str]:
    return str(gpu.last.get("fabric_state", ""))[:60], str(gpu.last.get("fabric_status", ""))[:60]


def _has_switches(gpus: Sequence[Gpu]) -> bool:
    """Return whether these GPUs of one node are on a board with NVSwitches. Boards of four have none."""
    return sum(bool(_SWITCHED.search(gpu.product)) for gpu in gpus) > _UNSWITCHED_MAX


def _are_cards(gpus: Sequence[Gpu]) -> bool:
    return bool(gpus) and all(_CARD.search(gpu.product) for gpu in gpus)


def _clustered(gpu: Gpu) -> bool:
    """Return whether the GPU belongs to a multi-node cluster: its cluster id is not all zeros."""
    cluster = key_of(str(gpu.last.get("fabric_cluster", ""))[:60])
    return len(cluster) >= 32 and bool(cluster.strip("0"))


def _registration(bad: list[_State], known: list[_State]) -> Diagnosis:
    if not known:
        return rule("fabric.not_applicable", [bad[0].text])
    failed = [state for state in bad if state.outcome == "failed"] or [
        s for s in bad if s.outcome == "unknown"
    ]
    name = "fabric.registration" if failed else "fabric.not_ready"
    head = (failed or bad)[0]
    return rule(
        name, [state.text for state in bad], pci=head.pci, count=len(bad), events=[s.event for s in bad]
    )


def _unreached(document: Mapping[str, object]) -> Iterator[str]:
    for name, value in document.items():
        key = key_of(str(name))
        if "p2p" not in key and "peer" not in key:
            continue
        if value is False or (isinstance(value, list) and _holds_false(value)):
            yield f"{str(name)[:60]} is false"


def _holds_false(values: list[object]) -> bool:
    return any(v is False or (isinstance(v, list) and any(w is False for w in v[:256])) for v in values[:256])


def _slow(document: Mapping[str, object]) -> Iterator[str]:
    """Yield the measured bandwidths that are far below what the document itself expects."""
    part = hardware().limit("fabric", "bandwidth_part")
    keys = {key_of(str(name)): number(value) for name, value in document.items()}
    for key, expected in keys.items():
        if "expected" not in key or not expected or not ("bw" in key or "bandwidth" in key or "gb" in key):
            continue
        rest = key.replace("expected", "")
        measured = keys.get(rest) or next(
            (v for k, v in keys.items() if v and k != key and k.replace("measured", "") == rest), None
        )
        if measured is not None and measured < part * expected:
            times = expected / max(measured, 1e-9)
            yield f"{measured:g} measured, {expected:g} expected: {times:.0f} times slower"
