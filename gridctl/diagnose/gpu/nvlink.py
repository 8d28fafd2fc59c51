"""Diagnose the links between GPUs: their states, speeds and error counters.

What is normal depends on the board. PCIe cards have links only where a bridge is fitted, and export models
have fewer than their chips, so there only a difference between the GPUs of a node is a fault.
"""

import re
from collections.abc import Iterator, Sequence

from gridagent.common.plural import plural
from gridctl.diagnose.gpu.gauges import Gpu
from gridctl.diagnose.gpu.readings import amount
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import rule
from gridctl.rules.hardware import hardware

#: Models on whose boards every link is wired.
_WIRED = re.compile(r"[AH]100.(?:SXM|80GB HBM3)|\bH200(?! NVL)|\bG?B[23]00")
#: Models that come on boards, and of those the export models, whose spare links are inactive.
_BOARD = re.compile(r"SXM|\bH(?:800|20)\b(?! PCI| NVL)")
_EXPORT = re.compile(r"\b[AH]800")
_CARD = re.compile(r"PCI|NVL|RTX|Quadro|TITAN|A[34]0\b", re.IGNORECASE)
_COUNTERS = ("recoveries", "failed", "errors", "retries", "ber")
#: A rule, its GPU, the text after the GPU's name, and more fields of the event.
_Hit = tuple[str, Gpu, str, dict[str, object]]


def findings(gpus: Sequence[Gpu]) -> Iterator[Diagnosis]:
    """Yield the diagnoses of the links of all nodes."""
    by_host: dict[str, list[Gpu]] = {}
    for gpu in gpus:
        # MIG switches a GPU's links off.
        if gpu.each("link") and gpu.last.get("mig") != "Enabled":
            by_host.setdefault(gpu.host, []).append(gpu)
    hits: dict[str, list[tuple[str, dict[str, object]]]] = {}
    for name, gpu, text, more in (
        *(hit for node in by_host.values() for hit in _states(node)),
        *_errors(gpus),
    ):
        event = gpu.event | {"gpu": gpu.name.lstrip("#") if gpu.index is None else str(gpu.index)} | more
        hits.setdefault(name, []).append((f"{gpu.label}{text}", event))
    for name, found in hits.items():
        events = [event for _, event in found]
        pci = str(events[0]["pci"] or "")
        yield rule(name, (text for text, _ in found), pci=pci, count=len(found), events=events)


def links_up(gpu: Gpu) -> int:
    """Return how many links of the GPU are known to be up."""
    return sum(state not in ("down", "none") for state in _links(gpu).values())


def _links(gpu: Gpu) -> dict[str, object]:
    """Return the state of each link; the paths of the topology count only if no link was listed."""
    links = gpu.each("link")
    listed = {name: state for name, state in links.items() if name.isdecimal()}
    return listed if listed and links.get("all") != "down" else links


def _states(gpus: list[Gpu]) -> Iterator[_Hit]:
    most_up = max(map(links_up, gpus))
    fastest = max(amount(state) or 0.0 for gpu in gpus for state in _links(gpu).values())
    for gpu in gpus:
        if missing := _missing(gpu, len(gpus), most_up):
            yield missing
        part = hardware().limit("fabric", "speed_part")
        if slow := [
            speed for state in _links(gpu).values() if (speed := amount(state)) and speed < part * fastest
        ]:
            text = f": {plural(len(slow), 'link')} at {min(slow):g} GB/s, others at {fastest:g}"
            yield "fabric.links_slow", gpu, text, {"links_slow": len(slow)}


def _missing(gpu: Gpu, gpus: int, most_up: int) -> _Hit | None:
    """Judge the links that are not up. `most_up`: on any of the node's `gpus`."""
    up, down = links_up(gpu), list(_links(gpu).values()).count("down")
    wired = "switched" in gpu.last or _WIRED.search(gpu.product) is not None
    board = wired or _BOARD.search(gpu.product) is not None
    if up:
        # Without peers in the paste, nothing shows that the board leaves these links unused.
        alone = gpus == 1 and board and not _EXPORT.search(gpu.product)
        if down and (wired or alone or up < most_up):
            return "fabric.links_down", gpu, f": {plural(down, 'link')} down", {"links_down": down}
    # The only GPU of a virtual machine has no links. One with a higher index is from a longer list.
    elif down and ((board and (gpus > 1 or gpu.index)) or (most_up and not _CARD.search(gpu.product))):
        return "fabric.links_all_down", gpu, ": no link is up", {"links_down": max(down, most_up)}
    if down and not gpu.product and (not up or gpus == 1):
        return "fabric.links_unjudged", gpu, ": a link is not up", {}
    if not (most_up or gpu.name.startswith("?") or gpu.checked):
        return "fabric.no_links", gpu, ": no link is up", {}
    return None


def _errors(gpus: Sequence[Gpu]) -> Iterator[_Hit]:
    for gpu in gpus:
        if gpu.flag("xgmi_errors"):
            yield "fabric.xgmi_errors", gpu, ": XGMI errors since the last reading", {}
        for kind in _COUNTERS if any(metric.startswith("nvlink_") for metric in gpu.last) else ():
            for detail, value in gpu.each(f"nvlink_{kind}").items():
                count = amount(value) or 0.0
                many = count >= hardware().limit("fabric", f"{kind}_many")
                if many or (count and kind != "ber"):
                    link, _, name = detail.rpartition(":")
                    text = f"{f', link {link}' if link else ''}: {name or kind}: {count:g}"
                    more = {"link": int(link) if link else None, kind: count if kind == "ber" else int(count)}
                    yield f"fabric.link_errors{'' if many else '_few'}", gpu, text, dict(more)
