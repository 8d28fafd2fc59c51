"""Parse the states of ports from ibstat, ibstatus, ibv_devinfo, ibdev2netdev, rdma link and mlxlink."""

import re
from collections.abc import Iterable, Iterator

import msgspec

from gridctl.diagnose.input.fields import key_of
from gridctl.diagnose.input.json_docs import sized_documents
from gridctl.diagnose.input.text import Block, blocks, contains_any, lines_with, sought, understood
from gridctl.model.health.diagnosis import InputText

_WORDS = sought(
    "CA '", "CA: '", "Physical state", "Infiniband device", "hca_id:", "PORT_ACTIVE", "PORT_DOWN",
    "physical_state", "port 1 ==> ", ") ==> ", "port  1  ==>", "Operational Info",
    "Physical BER", "\tState: ",
)  # fmt: skip
_HEADING = re.compile(
    r"\s*(?:CA:? '(?P<ca>[\w.-]{1,64})'|hca_id:\s+(?P<hca>[\w.-]{1,64})"
    r"|Infiniband device '(?P<device>[\w.-]{1,64})' port (?P<port>[0-9]{1,3}) status:)\s*"
)
_PORT = re.compile(r"\s*(?:Port ([0-9]{1,3}):|port:\s+([0-9]{1,3}))\s*")
_FIELD = re.compile(r"\s*(?P<name>[A-Za-z][\w ()\[\].,/+-]{0,60}):\s*(?P<value>.{0,400})")
_RDMA_LINK = re.compile(
    r"\s*(?:[0-9]+/[0-9]+: |link )(?P<device>[\w.-]{1,64})/(?P<port>[0-9]{1,3}):? "
    r"(?P<rest>.{0,200}\bstate .*)"
)
_NETDEV = re.compile(
    r"\s*(?:[0-9a-f:.]{12,16} )?(?P<device>[\w.-]{1,64}) (?:\((?P<model>\w{1,16}) .{0,300}? )?"
    r"port (?P<port>[0-9]{1,3}) (?:\((?P<state>\w{1,16}) *\) )?"
    r"==> (?P<netdev>\S{1,32}) \((?P<up>Up|Down)\)\s*"
)
_MLXLINK_TITLE = re.compile(r"\s*(?:[A-Z][\w ()]{1,50} Info|Tool Information)\s*")
_MLXLINK_DEVICE = re.compile(r"mlxlink .{0,200}?(?:-d|--device)[ =](\S{1,100})")
#: Capability flags and GIDs of `ibv_devinfo -v`.
_DETAIL = re.compile(
    r"\s+(?:[A-Z][A-Z0-9_]{1,60}|\w{1,40}:\s.*|\w{1,40}:|GID\[.*|Unknown flags.*|NO SUPPORT)\s*"
)
_RANGED = re.compile(r"(?P<values>[-0-9.,]{1,200}) \[(?P<low>-?[0-9.]{1,12}?)\.\.(?P<high>-?[0-9.]{1,12})\]")
_NUMBER = re.compile(r"0x[0-9a-f]{1,16}|[0-9]{1,20}(?:\.[0-9]{1,9})?(?:e-?[0-9]{1,3})?", re.IGNORECASE)
_STATES = {
    **dict.fromkeys(("active", "armed", "activedefer", "linkup"), "up"),
    **dict.fromkeys(("init", "initializing", "initialize"), "init"),
    **dict.fromkeys(("down", "polling", "disable", "disabled", "physicallinkup", "sleep"), "down"),
}
#: A field's name without case and punctuation -> what it gives; "" for nothing that is judged.
_FIELDS = {
    **dict.fromkeys(("physicalstate", "physstate"), "physical"),
    **dict.fromkeys(("baselid", "portlid", "lid"), "lid"),
    **dict.fromkeys(("catype", "vendorpartid"), "model"),
    **dict.fromkeys(("systemimageguid", "sysimageguid"), "card"),
    **dict.fromkeys(("effectivephysicalber", "symbolber"), "ber"),
    **dict.fromkeys(("linkdowncounter", "linkerrorrecoverycounter", "symbolerrors"), "counter"),
    **dict.fromkeys(("activewidth", "width"), "width"),
    "state": "state",
    "smlid": "sm_lid",
    "rate": "rate",
    "linklayer": "layer",
    "recommendation": "advice",
    **dict.fromkeys(
        "numberofports firmwareversion hardwareversion nodeguid lmc capabilitymask portguid defaultgid "
        "transport fwver vendorid hwver boardid physportcnt maxmtu activemtu portlmc activespeed "
        "rawphysicalber effectivephysicalerrors rawphysicalerrorsperlane".split(),
        "",
    ),
}
#: The physical states of a port that is up; the last ones are mlxlink's for Ethernet.
_LINKED = ("linkup", "na", "ethanfsmenable", "ethanfsmangood")
_MULTICAST_LID = 0xC000


class PortState(msgspec.Struct):
    """What a tool shows of one port; "" and None for what it does not show."""

    host: str
    device: str
    port: str
    state: str = ""  #: up, init (linked, but not configured by a subnet manager) or down
    physical: str = ""  #: linkup, polling, disabled, ...
    interface_up: bool | None = None  #: of its network interface, which RDMA does not need
    layer: str = ""  #: infiniband or ethernet
    model: str = ""
    card: str = ""  #: equal for the ports of one card
    addressed: bool | None = None  #: a subnet manager has given it an address since boot
    rate_gbps: float | None = None
    lanes: float | None = None
    ber: float | None = None  #: bit error rate after correction
    advice: str = ""  #: mlxlink's recommendation
    out_of_range: list[str] = []  #: readings of the transceiver
    counters: dict[str, float] = {}
    sampled: bool = False  #: known from records over time, not from a snapshot by a tool

    def take(self, name: str, text: str) -> bool:
        """Store a field; return False if it, or its value, is unknown."""
        what, number = _FIELDS.get(key_of(name)), _number(text)
        if what == "state":
            self.state = _STATES.get(_word(text), "")
            return bool(self.state)
        if what == "physical" and self.state == "up" and _word(text) not in _LINKED:
            return False
        if what in ("physical", "layer"):
            setattr(self, what, _word(text))
        elif what in ("model", "card", "advice"):
            setattr(self, what, text.strip().removeprefix("MT"))
        elif what in ("lid", "sm_lid") and number is not None:
            self.addressed = self.addressed or 0 < number < _MULTICAST_LID
        elif what in ("rate", "width"):
            lanes = re.search(r"\b([0-9]{1,2})[xX]\b", text)
            self.lanes = float(lanes[1]) if lanes else self.lanes
            self.rate_gbps = number if what == "rate" else self.rate_gbps
        elif what == "ber" and number is not None:
            self.ber = max(number, self.ber or 0.0)
        elif what == "counter" and number is not None:
            self.counters[key_of(name).replace("linkdowncounter", "linkdowned")] = number
        elif _is_out_of_range(text) and len(self.out_of_range) < 8:
            self.out_of_range.append(f"{name.strip()}: {text}")
        return what is not None

    @property
    def shown(self) -> bool:
        """Whether anything was shown that can be judged."""
        return bool(self.state or self.counters or self.out_of_range) or self.ber is not None


def read_states(input_text: InputText) -> Iterator[PortState]:
    """Yield the ports that an input shows; a repeated section is another reading."""
    if not contains_any(input_text, *_WORDS):
        return
    for document, _, source in sized_documents(input_text):
        if ports := list(_documented(document)):
            understood(source)
            yield from ports
    if not any(_is_of_a_tool(line) for line in lines_with(input_text, *_WORDS)):
        return  # a log that only mentions one of the words
    for block in blocks(input_text, *_WORDS):
        yield from _Sections(block).ports()


def _is_of_a_tool(line: str) -> bool:
    field = _FIELD.fullmatch(line)
    known = field is not None and key_of(field["name"]) in _FIELDS
    return known or bool(_HEADING.fullmatch(line) or _MLXLINK_TITLE.fullmatch(line) or _one_line("", line))


class _Sections:
    """Reads one block. In a fragment without headings, a field that repeats begins the next port."""

    def __init__(self, block: Block) -> None:
        self._block = block
        named = _MLXLINK_DEVICE.search(block.command)
        self._device = named[1] if named and "$" not in named[1] else ""
        self._tool = ""  #: "verbs" or "mlxlink", whose fields are too many to list
        self._found: list[PortState] = []
        self._open = PortState(block.host, self._device, "1")
        self._names: set[str] = set()

    def ports(self) -> Iterator[PortState]:
        for line in self._block.lines:
            if self._line(line):
                understood(line)
        self._begin("", "")
        for at, port in enumerate(self._found, start=1):
            port.device = port.device or f"#{at}"
            yield port

    def _line(self, line: str) -> bool:
        if match := _HEADING.fullmatch(line):
            self._begin(match["ca"] or match["hca"] or match["device"], match["port"] or "1")
            self._tool = "verbs" if match["hca"] else ""
        elif match := _PORT.fullmatch(line):
            self._begin(self._open.device, match[1] or match[2], same_device=True)
        elif _MLXLINK_TITLE.fullmatch(line) and (
            self._tool == "mlxlink" or "Operational" in line or "BER" in line
        ):
            self._tool = "mlxlink"
        elif port := _one_line(self._block.host, line):
            self._found.append(port)
        elif (match := _FIELD.fullmatch(line)) and self._field(match["name"], match["value"]):
            pass
        elif match and key_of(match["name"]) in _FIELDS:
            return False  # a value that no rule knows
        else:
            return self._tool == "verbs" and bool(_DETAIL.fullmatch(line))
        return True

    def _field(self, name: str, text: str) -> bool:
        key = key_of(name)
        if key == "state" and _word(text) not in _STATES:
            return False
        if key in self._names and _FIELDS.get(key):
            self._begin(self._device, "1")
        if key in _FIELDS:
            self._names.add(key)
        other = self._tool == "mlxlink" and name.endswith(" ") and key not in _FIELDS
        return self._open.take(name, text) or other

    def _begin(self, device: str, port: str, *, same_device: bool = False) -> None:
        last = self._open
        if not last.state and last.physical in _STATES:
            last.state = _STATES[last.physical]
        if last.shown:
            self._found.append(last)
        self._open, self._names = PortState(self._block.host, device, port), set()
        if same_device:
            self._open.model, self._open.card = last.model, last.card


def _one_line(host: str, line: str) -> PortState | None:
    if match := _RDMA_LINK.fullmatch(line):
        words = match["rest"].split()
        return _link(host, match["device"], match["port"], zip(words[::2], words[1::2], strict=False))
    if "==> " in line and (match := _NETDEV.fullmatch(" ".join(line.partition(" #")[0].split()))):
        port = PortState(host, match["device"], match["port"], interface_up=match["up"] == "Up")
        port.layer = "infiniband" if match["netdev"].startswith("ib") else "ethernet"
        port.take("CA type", match["model"] or "")
        port.take("state", match["state"] or "")
        return port
    return None


def _link(host: str, device: str, number: str, fields: Iterable[tuple[str, object]]) -> PortState | None:
    """Return a port of `rdma link`, which shows addresses for InfiniBand only."""
    port = PortState(host, device, number)
    for name, value in fields:
        port.take(name, str(value))
    port.layer = "ethernet" if port.addressed is None else "infiniband"
    return port if port.state else None


def _documented(document: object) -> Iterator[PortState]:
    """Yield the ports in the JSON of `rdma -j link` and `mlxlink --json`."""
    for item in document if isinstance(document, list) else [document]:
        if not isinstance(item, dict):
            continue
        result = item.get("result")
        if "physical_state" in item and "ifname" in item:
            device, _, number = str(item["ifname"]).partition("/")
            if port := _link("", device, str(item.get("port", number)), item.items()):
                yield port
        elif isinstance(result, dict) and isinstance(sections := result.get("output"), dict):
            port = PortState("", "#1", "1")
            for section in sections.values():
                for name, value in section.items() if isinstance(section, dict) else ():
                    port.take(name, str(value))
            if port.shown:
                yield port


def _word(text: str) -> str:
    """Return the name in "4: ACTIVE", "PORT_ACTIVE (4)" or "Active"."""
    return re.sub(r"[^a-z]", "", text.lower()).removeprefix("port")


def _number(text: str) -> float | None:
    match = _NUMBER.match(text.strip())
    if match is None:
        return None
    return float(int(match[0], 16)) if match[0].lower().startswith("0x") else float(match[0])


def _is_out_of_range(text: str) -> bool:
    match = _RANGED.fullmatch(text.strip())
    if match is None:
        return False
    try:
        low, high = float(match["low"]), float(match["high"])
        return any(not low <= float(value) <= high for value in match["values"].split(","))
    except ValueError:
        return False
