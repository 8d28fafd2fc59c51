"""Judge the states and rates of a node's ports, by their own history and by the ports that are like them.

No tool says whether a port is meant to be used. One that is down was in use if it was seen up or still has an
address from the subnet manager. Otherwise it probably is if most ports of its kind are up.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from gridctl.diagnose.host.port_tools import PortState
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import diagnosis_for_rule

#: With fewer equal ports there is no norm to compare with.
_PEERS_MIN = 3
#: The InfiniBand specification's limit.
_BER_MAX = 1e-12
#: InfiniBand falls back to this rate (SDR) when it cannot train a link.
_FALLBACK_GBPS = 10.0
#: Physical states that a port reaches only with a peer at the other end.
_TRAINING = ("portconfigurationtraining", "linkerrorrecovery")


def name_of(host: str, device: str, port: str) -> str:
    """Return a port's display name."""
    place = f"{host} {device}".strip() or "a port"
    return f"{place} port {port}" if port else place


def judge(ports: Sequence[tuple[PortState, bool]]) -> Iterator[Diagnosis]:
    """Yield one diagnosis per rule for the ports of one node, each given with whether it was ever seen up."""
    node = _Node([port for port, _ in ports])
    found: dict[str, list[tuple[PortState, str]]] = {}
    for port, was_up in ports:
        verdict = node.down(port, was_up) if _is_down(port) else node.linked(port)
        if verdict is not None:
            found.setdefault(verdict[0], []).append((port, verdict[1]))
    for rule, several in found.items():
        yield diagnosis_for_rule(
            rule,
            [f"{name_of(port.host, port.device, port.port)} {what}" for port, what in several],
            events=[{"host": port.host, "hca": port.device, "port": port.port} for port, _ in several],
            event_count=0 if rule in ("nic.port-unused", "nic.interface-down") else len(several),
        )


def _is_down(port: PortState) -> bool:
    return port.state == "down" or (not port.state and port.interface_up is False)


def _is_up(port: PortState) -> bool:
    return port.state in ("up", "init") or (not port.state and bool(port.interface_up))


def _kind(port: PortState) -> tuple[str, str]:
    return port.layer, port.model


def _card(port: PortState) -> str:
    return port.card or port.device


class _Node:
    def __init__(self, ports: Sequence[PortState]) -> None:
        self._up = Counter(_kind(port) for port in ports if _is_up(port))
        self._down = Counter(_kind(port) for port in ports if _is_down(port))
        self._on_card = Counter(map(_card, ports))
        self._used_cards = {_card(port) for port in ports if _is_up(port)}
        self._polling = Counter(
            kind for kind, _ in {(_kind(p), _card(p)) for p in ports if p.physical == "polling"}
        )
        self._rates: dict[tuple[str, str], Counter[float]] = {}
        for port in ports:
            if _is_up(port) and port.rate_gbps:
                self._rates.setdefault(_kind(port), Counter())[port.rate_gbps] += 1

    def down(self, port: PortState, was_up: bool) -> tuple[str, str]:
        """Return the rule for a port that is down, and what was seen."""
        if was_up:
            return "nic.port-down", "was up and is down"
        if port.physical == "linkup" and port.layer == "infiniband":
            return "nic.port-not-enabled", "is down, though its link is up"
        if port.addressed:
            return "nic.port-down", "is down, and still has the address that the subnet manager gave it"
        if port.advice and not any(word in port.advice.lower() for word in ("unplugged", "closed by")):
            return "nic.port-no-link", f"has a cable and no link: {port.advice}"
        if port.physical in _TRAINING:
            return "nic.port-no-link", "has a peer and cannot train its link"
        return self._down_among_peers(port)

    def _down_among_peers(self, port: PortState) -> tuple[str, str]:
        """Judge a port that does not itself show whether it is in use."""
        up, down = self._up[_kind(port)], self._down[_kind(port)]
        spare = self._on_card[_card(port)] > 1 and _card(port) in self._used_cards and down > 1
        no_cable = port.layer == "infiniband" and port.addressed is False and port.physical == "disabled"
        if up >= _PEERS_MIN and up > down and not spare and not (no_cable and down > 2):
            return "nic.port-down-alone", f"is down while {up} ports of its kind are up"
        if not port.state:
            return "nic.interface-down", "has its network interface down"
        polls = port.physical == "polling" and port.layer != "ethernet" and not spare
        if polls and (self._polling[_kind(port)] > 1 or not self._used_cards):
            return "nic.port-no-link", f"finds no peer; of its kind, {down} down and {up} up"
        if not (port.advice or port.sampled or (self._used_cards and (port.physical or port.layer))):
            return "nic.port-unjudged", "is down"
        return "nic.port-unused", f"was never seen up{': ' if port.advice else ''}{port.advice}"

    def linked(self, port: PortState) -> tuple[str, str] | None:
        """Return the rule for a port that is not down, and what was seen; None if it is healthy."""
        if port.state == "init":
            return "nic.no-subnet-manager", "has a link, but is not active"
        if port.ber is not None and port.ber > _BER_MAX:
            return "nic.errors-act", f"has a bit error rate of {port.ber:g} after correction"
        if "signal integrity" in port.advice.lower():
            return "nic.errors-act", f"reports: {port.advice}"
        if slow := self._slow(port):
            return "nic.port-slow", slow
        if port.advice and not port.advice.lower().startswith(("no issue", "n/a")):
            return "nic.module", f"reports: {port.advice}"
        return ("nic.module", f"is out of range in {port.out_of_range[0]}") if port.out_of_range else None

    def _slow(self, port: PortState) -> str:
        if port.layer == "infiniband" and port.lanes == 1:
            return "runs on one lane"
        if not port.rate_gbps or not _is_up(port):
            return ""
        rates = self._rates[_kind(port)]
        usual_gbps, usual = max(rates.items(), key=lambda item: (item[1], item[0]))
        if port.layer == "infiniband" and port.rate_gbps <= _FALLBACK_GBPS:
            return f"runs at {port.rate_gbps:g} Gb/s, the rate that InfiniBand falls back to"
        # Storage and management networks are slower by design, and come as pairs or on cards with two ports.
        alike = rates[port.rate_gbps]
        odd = alike == 1 or (port.model and self._on_card[_card(port)] == 1 and 3 * alike <= usual)
        if port.rate_gbps < usual_gbps and usual >= _PEERS_MIN and odd:
            return f"runs at {port.rate_gbps:g} Gb/s, and {usual} ports of its kind at {usual_gbps:g}"
        return ""
