"""Diagnose the NVLink fabric: GPU registration, the fabric manager, IMEX, links that are up but unused.

What is normal depends on the board: without an NVSwitch there is nothing to manage, and every field is N/A.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

from gridagent.plural import plural
from gridagent.signals.lines import KernelLine, unwrap
from gridagent.signals.values import number
from gridctl.diagnose.gpu.gauges import Gpu
from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.prefilter import Test, containing, form_of, like
from gridctl.model.diagnosis import Diagnosis
from gridctl.rules.diagnosis import clean, rule
from gridctl.rules.hardware import hardware

_FEW = 4
_LINKS_MAX = 4096
_PLAIN = re.compile(
    r"(?:gpu|GPU) ?(?P<index>[0-9]{1,3}): state ?= ?(?P<state>[\w ]{1,40}?),? "
    r"status ?= ?(?P<status>[\w /]{1,60}?)\s*$"
)
_SERVICE = re.compile(
    r"nvidia-fabricmanager\.service: (?:Main process exited|Control process exited|Failed with result|"
    r"Deactivated successfully|A process of this unit has been killed)"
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
_LINK = re.compile(
    r"\s{1,20}Link (?P<link>[0-9]{1,3}): (?P<state><inactive>|inactive|disabled|[0-9.]{1,12} GB/s)"
)
_LINK_ERRORS = re.compile(r"\s{1,20}Link (?P<link>[0-9]{1,3}): Recovery Errors: (?P<count>[0-9]{1,18})\s*")
_GPU = re.compile(r"GPU (?P<index>[0-9]{1,3}): (?P<product>.{1,100}?) \(UUID")
_MANAGERS = ("", "nv-fabricmanager", "nvidia-fabricmanager", "nvidia-fabricmanager-start.sh")
_NOTHING = "NV_WARN_NOTHING_TO_DO"
#: Racks whose nodes share one NVLink domain, so that IMEX and the fabric matter beyond the node.
_RACKS = ("GB200", "GB300", "NVL72", "NVL36", "VR200")
_MULTI_NODE = re.compile(rf"\b(?:{'|'.join(_RACKS)})\b")
_WORDS = ("fabricmanager", "fabric manager", "state=", "state =", "IMEX", "Active: ", _NOTHING)
#: Prefilter tests for the lines that this module reads.
PREFILTER_TESTS: tuple[Test, ...] = (
    *map(containing, (*_WORDS, *_RACKS, "Link 0: ")),
    like(rf"\n[^\S\n]*+(?:{'|'.join(map(form_of, _STATES))})[^\S\n]*+\n"),
)


class Fabric:
    """Collect the fabric state of one node. If the input covers several, the worst counts."""

    def __init__(self) -> None:
        self.manager = ""  #: the latest state: up, down or nothing (to do)
        self.evidence: list[str] = []
        self.states: dict[int, tuple[str, str]] = {}  #: index -> state and status, if not from a sample
        self.imex: list[str] = []
        self.multi_node = False
        self.links: dict[str, dict[int, bool]] = {}  #: GPU -> link -> whether it is up
        self.link_errors: dict[tuple[str, int], int] = {}  #: GPU and link -> recoveries
        self.topology: list[dict[str, object]] = []
        self._service = False  #: the lines that follow are about the fabric manager's service
        self._gpu = ""
        self._words: Sequence[str] = _WORDS  #: the keywords that may occur in the lines that follow

    def command(self, command: str) -> None:
        """Set the command whose output follows."""
        self._service = "fabricmanager" in command and "systemctl" in command
        self._gpu = ""

    def scan(self, text: str) -> None:
        """Scan the upcoming text for the keywords that `feed` needs, and for a multi-node rack's name."""
        self._words = [word for word in _WORDS if word in text]
        if not self.multi_node and any(word in text for word in _RACKS):
            self.multi_node = _MULTI_NODE.search(text) is not None

    def feed(self, line: str) -> bool:
        """Process one line; return False if it is not about the fabric."""
        if self._service and line.strip() in _STATES:
            self._set_manager_state(
                "up" if line.strip() == "active" else "down", f"nvidia-fabricmanager is {line.strip()}"
            )
            return True
        if line.startswith("GPU ") and (match := _GPU.match(line)):
            self._gpu = match["index"]
            return False
        if self._gpu and (errors := _LINK_ERRORS.match(line)):
            if len(self.link_errors) < _LINKS_MAX:
                self.link_errors[self._gpu, int(errors["link"])] = int(errors["count"])
            return True
        if self._gpu and (link := _LINK.match(line)):
            links = self.links.setdefault(self._gpu, {})
            if len(links) < _LINKS_MAX:
                links[int(link["link"])] = link["state"].endswith("GB/s")
            return True
        return any(word in line for word in self._words) and self._parse_keyword_line(line[:1000])

    def _parse_keyword_line(self, line: str) -> bool:
        if match := _PLAIN.match(line):
            if len(self.states) < _LINKS_MAX:
                self.states[int(match["index"])] = (match["state"], match["status"])
        elif _NOTHING in line and unwrap(line).program in _MANAGERS:
            self._set_manager_state("nothing", line)
        elif (imex := _IMEX.match(line)) and int(imex["status"]) < 0:
            self.imex = [*self.imex, clean(line)][:_FEW]
        elif self._service and (active := _ACTIVE.match(line)):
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
            self._service = True
        else:
            return False
        return True

    def document(self, document: Mapping[str, object]) -> bool:
        """Process a JSON document; return False if it is not about the fabric or its links."""
        keys = {key_of(str(name)): value for name, value in document.items()}
        about = [key for key in keys if "nvlink" in key or "fabric" in key or "p2p" in key]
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

    def findings(self, gpus: Sequence[Gpu]) -> Iterator[Diagnosis]:
        """Yield the diagnoses, also using the registration state in the samples of `gpus`."""
        states = [
            _State(gpu.index, gpu.pci, *_state_and_status(gpu)) for gpu in gpus if "fabric_state" in gpu.last
        ]
        states += [_State(index, "", *pair) for index, pair in self.states.items()]
        known = [state for state in states if state.outcome != "unknown"]
        multi_node = self.multi_node or any(_clustered(gpu) for gpu in gpus)
        if self.manager in ("down", "nothing"):
            yield self._manager(states, known)
        elif states and (bad := [state for state in states if state.outcome != "ok"]):
            yield _registration(bad, known)
        if self.imex:
            yield rule("imex.down" if multi_node else "imex.not_applicable", self.imex)
        yield from self._fallback()
        yield from self._links_down()
        yield from self._links_bad()

    @property
    def seen(self) -> bool:
        """Whether the input had anything about the fabric."""
        return bool(
            self.manager or self.states or self.topology or self.links or self.link_errors or self.imex
        )

    def _manager(self, states: list["_State"], known: list["_State"]) -> Diagnosis:
        if self.manager == "nothing":
            return rule("fabric.nothing_to_do" if known else "fabric.not_applicable", self.evidence)
        if states and not known:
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
        links = {name: list(links.values()) for name, links in self.links.items()}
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

    def _links_bad(self) -> Iterator[Diagnosis]:
        many = hardware().limit("fabric", "recoveries_many")
        bad = {place: count for place, count in self.link_errors.items() if count >= many}
        if bad:
            seen = [f"GPU {gpu}, link {link}: {count} recoveries" for (gpu, link), count in bad.items()]
            events: list[dict[str, object]] = [
                {"gpu": gpu, "link": link, "recoveries": count} for (gpu, link), count in bad.items()
            ]
            yield rule("fabric.link_errors", seen, count=len(bad), events=events)

    def _set_manager_state(self, manager: str, line: str) -> None:
        if manager != self.manager:
            self.evidence = []
        self.manager = manager
        if len(self.evidence) < _FEW:
            self.evidence.append(clean(line))


class _State:
    """The fabric registration of one GPU. State alone is not enough: Status must be Success."""

    def __init__(self, index: int | None, pci: str, state: str, status: str) -> None:
        words = key_of(state), key_of(status)
        if words[1] == "success" and words[0] in ("completed", "na", ""):
            self.outcome = "ok"
        elif words[0] == "completed":
            self.outcome = "failed" if words[1] not in ("na", "") else "unknown"
        elif words[0] in ("inprogress", "notstarted"):
            self.outcome = "not_ready"
        else:
            self.outcome = "unknown" if words[0] in ("na", "notsupported", "") else "failed"
        self.pci = pci
        name = f"GPU {index}" if index is not None else f"GPU {pci}"
        self.text = f"{name}: state {state or '-'}, status {status or '-'}"
        self.event: dict[str, object] = {"index": index, "pci": pci or None, "registration": self.outcome}


def _state_and_status(gpu: Gpu) -> tuple[str, str]:
    return str(gpu.last.get("fabric_state", ""))[:60], str(gpu.last.get("fabric_status", ""))[:60]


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
