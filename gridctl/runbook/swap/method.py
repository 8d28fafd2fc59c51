"""Choose how a move's state travels, and whether shadow steps precede it, by their cost to the job. Pure."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from gridagent.wire import COMMUNICATOR_BYTES, SessionReport
from gridctl.model.display import units
from gridctl.model.fleet import Node
from gridctl.model.plans import Cost
from gridctl.model.policy import Policy
from gridctl.runbook.swap.selection import Selection, status_of

#: Of a spare's host memory. The script needs the rest.
_MEMORY_SHARE = 0.75
_RECORDING_BYTES_MIN = 1 << 30
#: From here on the plan says how the pause could be shortened.
_LONG_PAUSE_S = 1.0


def choose_method(
    selection: Selection,
    reports: Sequence[SessionReport],
    nodes: Mapping[str, Node],
    policy: Policy,
    estimate: Callable[[Selection], Cost],
) -> Selection:
    """Return the selection with hot standbys where they are wanted or cheaper, and affordable proofs only."""
    if selection.proves and (why := _against_proof(selection, reports, nodes, policy, estimate)):
        note = f"no shadow steps: {why}. `gridctl prove {selection.job.name}` proves one rank"
        selection = replace(selection, proves=False, notes=[*selection.notes, note])
    request, hot = selection.request, selection.with_hot_standbys()
    if selection.standing or (request.shadow is False and not request.traits.adds_standby):
        return selection
    is_large = any(sum(report.state_bytes.values()) > policy.shadow_above_bytes for report in reports)
    if request.traits.adds_standby or request.shadow or is_large:
        return hot
    if not selection.to_parked or (cold_cost := estimate(selection)).pause_s < _LONG_PAUSE_S:
        return selection
    if (hot_cost := estimate(hot)).delay_s < cold_cost.delay_s:
        return hot
    note = (
        f"with --via-standby the pause would be {units.duration(hot_cost.pause_s)}, but the job would lose"
        f" {units.duration(hot_cost.delay_s)} in all instead of {units.duration(cold_cost.delay_s)}"
    )
    return replace(selection, notes=[*selection.notes, note])


def _against_proof(
    selection: Selection,
    reports: Sequence[SessionReport],
    nodes: Mapping[str, Node],
    policy: Policy,
    estimate: Callable[[Selection], Cost],
) -> str:
    needed_bytes: Counter[str] = Counter()
    for move, report in zip(selection.moves, reports, strict=False):
        if move in selection.to_parked:
            needed_bytes[move.target.node] += proof_memory_bytes(report, policy)
    for name, size_bytes in needed_bytes.items():
        if 0 < _MEMORY_SHARE * (has_bytes := status_of(nodes[name]).memory_bytes) < size_bytes:
            return f"they need {units.size(size_bytes)} of the {units.size(has_bytes)} of memory on {name}"
    delay_s = estimate(selection).slowed_s - estimate(replace(selection, proves=False)).slowed_s
    if delay_s > (limit_s := policy.proofs.delay_max_s):
        delay = units.duration(delay_s)
        return f"they would delay the job by {delay}, and `delay_max_s` under [proofs] is {limit_s:g}"
    return ""


def proof_memory_bytes(report: SessionReport, policy: Policy) -> int:
    """Return what a spare keeps in host memory for shadow steps: the state, and some of the recording."""
    state_bytes = sum(report.state_bytes.values())
    recording_bytes = policy.proofs.steps * report.collective_bytes
    return state_bytes + min(recording_bytes, max(_RECORDING_BYTES_MIN, 2 * state_bytes))


def memory_notes(selection: Selection, reports: Sequence[SessionReport]) -> Iterator[str]:
    """Yield a warning if the GPUs of a job that trains on may have no room for the next generation."""
    for report in reports if selection.traits.cutover and not selection.standing else ():
        needed_bytes = report.communicators * COMMUNICATOR_BYTES
        if report.device_spare_bytes is not None and report.device_spare_bytes < needed_bytes:
            yield (
                f"training leaves {units.size(report.device_spare_bytes)} of the GPU of rank"
                f" {report.rank}, and"
                f" new communicators may take {units.size(needed_bytes)}. If they do not fit, the swap"
                " rolls back"
            )
            return
