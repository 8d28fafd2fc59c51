"""Rank the usable spare nodes, with the reasons for and against each.

Criteria are compared lexicographically, so minor ones never add up to outweigh a major one. Ties are broken
by name, so the input order does not matter.
"""

import math
from collections.abc import Iterable, Iterator

import msgspec

from gridagent.common.plural import plural
from gridctl.assess.fabric import Reach, reach
from gridctl.model.cluster.fabric import FabricPath, bandwidth_text
from gridctl.model.cluster.topology import Place, Ranked

#: A node repaired this recently fails again about ten times as often (`priors.toml`).
REPAIR_DAYS = 7.0

#: (score, description); a lower score is better.
Reason = tuple[float, str]


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of a node that the ranking uses. "" and None mean unknown."""

    place: Place
    processes: int = 1  #: usable spares on the node; for the source node, the ranks that move
    driver: str = ""
    attested: bool = False
    verdict: str = "healthy"  #: from the watchdog: `healthy`, `suspect`, `faulty` or `blind`
    repaired_days_ago: float | None = None
    faults_30d: int = 0
    p_24h: float = 0.0
    foreign: bool = False  #: it belongs to another tenant than the job
    paths: list[FabricPath] = []  #: the probed ones that begin or end at it
    spares_end_unix_s: float = math.inf  #: the time limit of the Slurm job that holds its spares
    ranks_end_unix_s: float = math.inf  #: and of the job whose ranks run on it


def rank(source: Candidate, spares: Iterable[Candidate]) -> list[Ranked]:
    """Rank `spares` for the node `source`, best first. Excluding a spare is up to the pre-flight check."""
    ways = [(s, reach(source.place.node, s.place.node, source.paths + s.paths)) for s in spares]
    probed = any(way != Reach() for _, way in ways)  # or else no plan mentions paths
    scored = [
        (list(_reasons(source, spare, way if probed else None)), spare.place.node) for spare, way in ways
    ]
    scored.sort(key=lambda entry: ([weight for weight, _ in entry[0]], entry[1]))
    found = []
    for at, (reasons, node) in enumerate(scored):
        worse = (
            current[1]
            for current, previous in zip(reasons, scored[at - 1][0], strict=True)
            if current[0] != previous[0]
        )
        texts = [text for _, text in reasons if text]
        found.append(
            Ranked(node=node, reasons=texts, behind=next(worse, "a tie, sorted by name") if at else "")
        )
    return found


def _reasons(source: Candidate, spare: Candidate, way: Reach | None) -> Iterator[Reason]:
    here, there, left = source.place, spare.place, spare.processes - source.processes
    yield bool(there.barred), there.barred
    yield (1, "no working path") if way and way.state == "down" else (0, "")
    yield spare.foreign, "another tenant's node" if spare.foreign else ""
    yield left < 0, f"has spares for {spare.processes} of {source.processes} ranks" if left < 0 else ""
    ends_early = spare.spares_end_unix_s < source.ranks_end_unix_s
    yield ends_early, "its Slurm job ends before the rank's" if ends_early else ""
    yield (0, "same machine") if there.node == here.node else (1, "another machine")
    yield {"healthy": 0, "blind": 1, "suspect": 2}.get(spare.verdict, 3), spare.verdict
    yield _compare("driver", source.driver, spare.driver)
    yield (0, "attested") if spare.attested else (1, "not attested")
    yield _compare("rack", here.rack, there.rack)
    yield _compare("NVLink domain", here.nvlink_domain, there.nvlink_domain)
    yield _compare("switch", here.switch, there.switch)
    yield _cooling(here, there)
    if way:
        yield from _paths(way)
    # Bucket the load by tenths and the risk by powers of two, so that noise does not mask later criteria.
    share = there.uplink_share
    yield (math.inf, "uplink load unknown") if share is None else (int(share * 10), f"uplink at {share:.0%}")
    yield spare.faults_30d, f"{plural(spare.faults_30d, 'fault')} in 30 days"
    recent = spare.repaired_days_ago is not None and spare.repaired_days_ago <= REPAIR_DAYS
    yield recent, f"repaired within {REPAIR_DAYS:g} days" if recent else ""
    yield math.floor(math.log2(max(spare.p_24h, 1e-9))), f"P(fault in 24 h) {spare.p_24h:.2g}"
    yield abs(left), f"spare surplus {left:+d}" if left else "fits exactly"


def _paths(way: Reach) -> Iterator[Reason]:
    """Bandwidths count in factors of two, and alike where the probe itself may have been the limit."""
    yield -way.paths, plural(way.paths, "working path") if way.paths else f"paths {way.state}"
    yield way.state != "up", f"paths {way.state}" if way.paths > 0 and way.state != "up" else ""
    if not way.bytes_per_s:
        yield math.inf, "bandwidth unknown"
    else:
        yield (
            -round(math.log2(way.bytes_per_s)) if way.is_limit else -math.inf,
            bandwidth_text(way.bytes_per_s),
        )


def _compare(what: str, ours: str, theirs: str) -> Reason:
    if not ours:
        return 0, ""
    return (0, f"same {what}") if ours == theirs else (1, f"{what} {theirs or 'unknown'}")


def _cooling(here: Place, there: Place) -> Reason:
    """Score the cooling head-room after the swap. A swap within a zone adds no heat to it."""
    if there.headroom_w is None:
        return 1, "cooling headroom unknown"
    more_w = 0.0 if here.cooling_zone == there.cooling_zone else (here.power_w or 0) - (there.power_w or 0)
    left_w = there.headroom_w - max(0.0, more_w)
    return (0, f"{left_w:.0f} W headroom") if left_w >= 0 else (2, f"{-left_w:.0f} W over cooling capacity")
