"""Diagnose InfiniBand and Ethernet ports from counters over time, single readings and states.

A total since boot does not show the current state: only its increase over time counts, and a decrease is a
reset. A port that drops for seconds looks healthy at every poll, so only its counter reveals it. Waiting for
credits (xmit wait) is congestion, not a fault.
"""

from collections import deque
from collections.abc import Iterator, Sequence

import msgspec

from gridagent.common.plural import plural
from gridagent.common.signals.values import number
from gridctl.diagnose.host.nic_text import read_text
from gridctl.diagnose.host.port_states import judge, name_of
from gridctl.diagnose.host.port_tools import PortState, read_states
from gridctl.diagnose.input.fields import TelemetryRow, key_of, rows_in_order
from gridctl.diagnose.input.text import understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

#: Meaning of a counter -> its names without case and punctuation: sysfs, perfquery, ethtool, exporters.
COUNTERS: dict[str, str] = {
    "downed": "linkdowned linkdownedcounter linkdown linkdowneventsphy linkdowncount linkdowns "
    "carrierdowncount",
    "carrier": "carrierchanges",
    "symbol": "symbolerror symbolerrorcounter symbolerrors symbolerr rxsymbolerrphy",
    "recovery": "linkerrorrecovery linkerrorrecoverycounter",
    "receive": "portrcverrors rcverrors rcverr portrcverr rxerrors portreceiveerrors",
    "integrity": "locallinkintegrityerrors localintegrity locallinkintegrity",
    "overrun": "excessivebufferoverrunerrors excessivebufferoverrun",
    "discards": "portxmitdiscards xmitdiscards txdiscards txdiscardsphy porttransmitdiscarded",
    "wait": "portxmitwait xmitwait xmitwaits porttransmitwait",
    "pause": "txpause rxpause txpausectrlphy rxpausectrlphy ecnmarked cnp rxprio3pause",
    "cqe": "reqcqeerror respcqeerror reqcqeerrors respcqeerrors cqeerror cqeerrors",
    "flushed": "reqcqeflusherror respcqeflusherror",
}
_MEANING = {name: meaning for meaning, names in COUNTERS.items() for name in names.split()}
_STATES = ("state", "port_state", "link_state", "operstate", "oper_state", "status", "link_status")
_UP = {
    "active",
    "up",
    "linkup",
    "armed",
    "init",
    "initialize",
    "1",
    "4active",
    "5linkup",
    "portactive",
    "true",
}
_DOWN = {
    "down",
    "linkdown",
    "disabled",
    "polling",
    "sleep",
    "0",
    "1down",
    "3disabled",
    "2polling",
    "lowerlayerdown",
}
_DEVICE = (
    "hca",
    "ib_device",
    "ibdev",
    "rdma_device",
    "nic",
    "adapter",
    "ca",
    "interface",
    "iface",
    "netdev",
    "dev",
)
_CABLE = ("integrity", "overrun", "symbol")  #: counters that a bad cable or transceiver raises
_ROOTS = "link carrier symbol rcv integrity overrun xmit discards pause ecn cnp cqe state status oper"
_KEYS_MAX = 100_000
_DROPS_MAX = 1024
_SATURATED = {0xFF, 0xFFFF, 0xFFFFFFFF, 0xFFFFFFFFFFFFFFFF}


class Port(msgspec.Struct):
    """One port's history, in bounded memory."""

    host: str
    device: str
    port: str
    last: dict[str, float] = {}  #: counter -> value
    risen: dict[str, float] = {}  #: meaning -> increase so far
    saturated: dict[str, float] = {}  #: counters that have reached their maximum
    drops: deque[tuple[float | None, float]] = msgspec.field(default_factory=lambda: deque(maxlen=_DROPS_MAX))
    changes: deque[tuple[float | None, float]] = msgspec.field(
        default_factory=lambda: deque(maxlen=_DROPS_MAX)
    )
    first_s: float | None = None
    last_s: float | None = None
    up: bool | None = None
    was_up: bool = False
    shown: PortState | None = None  #: what tools have shown besides counters
    counted: int = 0  #: readings with counters
    resets: int = 0

    def name(self) -> str:
        """Return the port's display name."""
        return name_of(self.host, self.device, self.port)

    def show(self, new: PortState) -> None:
        """Process a tool's output about the port. What it leaves out stays as another tool showed it."""
        if new.state or new.counters:
            self.feed(None, new.counters, new.state != "down" if new.state else None)
        given = {
            name: value for name, value in msgspec.structs.asdict(new).items() if value not in ("", None)
        }
        self.shown = msgspec.structs.replace(self.shown or new, **given)

    def state(self) -> PortState:
        """Return the port's last state."""
        shown = self.shown or PortState(self.host, self.device, self.port, sampled=True)
        if self.up is None or (self.up and shown.state == "init"):
            return shown
        return msgspec.structs.replace(shown, state="up" if self.up else "down")

    def feed(self, t_s: float | None, counters: dict[str, float], up: bool | None) -> None:
        """Process one reading, with counters by their original names. Ignore an out-of-order one."""
        if t_s is not None and self.last_s is not None and t_s < self.last_s:
            return
        self.counted += bool(counters)
        if t_s is not None:
            self.first_s = t_s if self.first_s is None else self.first_s
            self.last_s = t_s
        for name, value in counters.items():
            if value in _SATURATED and value > 0xFF:
                self.saturated[name] = value
            before = self.last.get(name)
            self.last[name] = value
            if before is None or value == before:
                continue
            self.resets += value < before
            rise = value if value < before else value - before
            meaning = _MEANING[key_of(name.removesuffix("_total"))]
            self.risen[meaning] = self.risen.get(meaning, 0.0) + rise
            if meaning == "downed" and rise > 0:
                self.drops.append((t_s, rise))
            elif meaning == "carrier" and rise > 0:
                self.changes.append((t_s, (rise + 1) // 2))  # down and up again are two changes
        self._state(t_s, up)

    def _state(self, t_s: float | None, up: bool | None) -> None:
        if up is None:
            return
        is_first_return = up and self.up is False and not self.was_up  # it was down at the first reading
        if (self.up and not up) or is_first_return:
            self.changes.append((t_s, 1.0))
        self.up = up
        self.was_up = self.was_up or up

    def flaps(self) -> list[tuple[float | None, float]]:
        """Return the times and counts of link drops: from the counter if there is one, else from states."""
        return list(self.drops if any(_meaning(name) == "downed" for name in self.last) else self.changes)


def nic(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose port counters and states, given as telemetry or as text."""
    ports: dict[tuple[str, str, str], Port] = {}
    for row in rows_in_order(inputs, _ROOTS):
        _row(ports, row)
    for input_text in inputs:
        for place, counters, up in read_text(input_text):
            _feed(ports, place, None, {n: v for n, v in counters.items() if _meaning(n)}, up)
        for shown in read_states(input_text):
            if port := _port(ports, (shown.host, shown.device, shown.port)):
                port.show(shown)
    yield from _diagnose(ports)


def _meaning(name: str) -> str | None:
    return _MEANING.get(key_of(name.removesuffix("_total")))


def _row(ports: dict[tuple[str, str, str], Port], row: TelemetryRow) -> None:
    counters = {name: value for name, raw in _named(row) if (value := number(raw)) is not None}
    device = row.text(*_DEVICE)
    given = row.text("device")
    if not device and (
        "/" in given or given.startswith(("nic:", "mlx", "ib", "eth", "rocep", "bnxt", "irdma"))
    ):
        device = given.removeprefix("nic:")
    if not device and row.get("gpu", "gpu_index", "gpu_id", "gpu_uuid") is not None:
        return  # a GPU's links have counters of the same names
    if not device and not row.text("host", "port", "port_num") and row.time_s() is None:
        return  # nothing ties the value to a port
    up = _state_of(row.text(*_STATES)) if device else None
    if counters or (device and up is not None):
        device, _, port = device.partition("/")
        place = (row.text("host"), device, row.text("port", "port_num") or port)
        _feed(ports, place, row.time_s(), counters, up)
        understood(row.input)


def _named(row: TelemetryRow) -> Iterator[tuple[str, object]]:
    for key, value in row.values.items():
        name = key.removesuffix("total")
        if name in _MEANING:
            yield name, value


def _state_of(text: str) -> bool | None:
    key = key_of(text)
    return True if key in _UP else False if key in _DOWN else None


def _feed(
    ports: dict[tuple[str, str, str], Port],
    place: tuple[str, str, str],
    t_s: float | None,
    counters: dict[str, float],
    up: bool | None,
) -> None:
    if port := _port(ports, place):
        port.feed(t_s, counters, up)


def _port(ports: dict[tuple[str, str, str], Port], place: tuple[str, str, str]) -> Port | None:
    if place not in ports and len(ports) < _KEYS_MAX:
        ports[place] = Port(*place)
    return ports.get(place)


def _diagnose(ports: dict[tuple[str, str, str], Port]) -> Iterator[Diagnosis]:
    by_host: dict[str, list[tuple[PortState, bool]]] = {}
    for port in ports.values():
        by_host.setdefault(port.host, []).append((port.state(), port.was_up))
    states = [diagnosis for own in by_host.values() for diagnosis in judge(own)]
    yield from states
    quiet: list[Port] = []
    for port in ports.values():
        diagnosed = False
        for diagnosis in (_diagnose_drops(port), _diagnose_errors(port)):
            if diagnosis is not None:
                yield diagnosis
                diagnosed = True
        if not diagnosed:
            quiet.append(port)
    waiting = [port for port in ports.values() if _congested(port)]
    if waiting:
        names = sorted({name for port in waiting for name in port.saturated if _meaning(name) == "wait"})
        what = f"{', '.join(port.name() for port in waiting[:4])} waited for credits"
        more = [f"saturated: {', '.join(names)}"] if names else []
        events = [{"host": p.host, "hca": p.device, "port": p.port, "saturated": names} for p in waiting]
        yield diagnosis_for_rule("nic.congestion", [what, *more], events=events, event_count=0)
    single = [port for port in quiet if port.counted == 1 and _has_errors(port)]
    if single:
        yield diagnosis_for_rule("nic.one-reading", [_describe_totals(single[0])], event_count=0)
    elif quiet and len(quiet) == len(ports) and not waiting and not states:
        yield diagnosis_for_rule(
            "nic.well",
            [f"{plural(len(quiet), 'port')}, none is down and no error counter is rising"],
            event_count=0,
        )


def _congested(port: Port) -> bool:
    waits = [value for name, value in port.last.items() if _meaning(name) == "wait"]
    single = port.counted == 1 and any(waits)
    return single or port.risen.get("wait", 0) > 0 or port.risen.get("pause", 0) > 0


def _has_errors(port: Port) -> bool:
    worrying = {"downed", "symbol", "recovery", "receive", "integrity", "overrun", "discards", "cqe"}
    return any(value > 0 and _meaning(name) in worrying for name, value in port.last.items())


def _describe_totals(port: Port) -> str:
    values = ", ".join(f"{name} {value:g}" for name, value in port.last.items() if value)
    return f"{port.name()}: {values} since boot, and no second reading to compare with"


def _diagnose_drops(port: Port) -> Diagnosis | None:
    flaps = port.flaps()
    count = int(sum(size for _, size in flaps))
    if not count:
        return None
    limit = limits().nic
    short = _most_within(flaps, limit["flaps_window_s"])
    day = _most_within(flaps, limit["flaps_day_s"])
    last_s = max((t_s for t_s, _ in flaps if t_s is not None), default=None)
    event = {"host": port.host, "hca": port.device, "port": port.port, "flaps": count, "resets": port.resets}
    if short > limit["flaps_in_window_max"] or day > limit["flaps_in_day_max"]:
        what = (
            f"{port.name()} went down {count} times, {short:g} of them within {limit['flaps_window_s']:g} s"
        )
        return diagnosis_for_rule("nic.flaps-often", [what], events=[event])
    over = last_s is not None and port.last_s is not None and port.last_s - last_s > limit["flap_sticky_s"]
    rule = "nic.flap-over" if over else "nic.flap"
    sticky_s = limit["flap_sticky_s"]
    what = f"{port.name()} went down {plural(count, 'time')} and came back; flagged for {sticky_s:g} s"
    return diagnosis_for_rule(rule, [what], events=[{**event, "sticky_for_s": sticky_s}])


def _most_within(flaps: list[tuple[float | None, float]], window_s: float) -> float:
    """Return the most drops within any window, ignoring those without a time."""
    timed = sorted((t_s, size) for t_s, size in flaps if t_s is not None)
    most, total, begin = 0.0, 0.0, 0
    for t_s, size in timed:
        total += size
        while t_s - timed[begin][0] > window_s:
            total -= timed[begin][1]
            begin += 1
        most = max(most, total)
    return most


def _diagnose_errors(port: Port) -> Diagnosis | None:
    """Diagnose error counters by their increase per hour, if the readings have times."""
    event = {"host": port.host, "hca": port.device, "port": port.port}
    if cqe := port.risen.get("cqe", 0.0):
        flushed = port.risen.get("flushed", 0.0)
        what = f"{port.name()}: {cqe:g} completion errors, {flushed:g} of them flushed"
        rule = "nic.cqe-flushed" if flushed >= cqe else "nic.cqe-errors"
        return diagnosis_for_rule(rule, [what], events=[{**event, "cqe_errors": cqe}])
    span_s = (port.last_s or 0.0) - (port.first_s or 0.0)
    if span_s <= 0:
        return None
    for meaning in (*_CABLE, "receive", "recovery", "discards"):
        rise = port.risen.get(meaning, 0.0)
        per_h = rise * 3600 / max(span_s, 60.0)
        if rise and per_h > limits().nic[f"{meaning}_per_h_max"]:
            what = f"{port.name()}: {meaning} errors rose by {rise:g} in {span_s:g} s ({per_h:.0f} per hour)"
            rule = "nic.errors-act" if meaning in _CABLE else "nic.errors-watch"
            return diagnosis_for_rule(rule, [what], events=[{**event, "counter": meaning, "rise": rise}])
    return None
