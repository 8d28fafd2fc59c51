"""What the window view says about a maintenance and its nodes. Pure."""

from collections.abc import Iterator

from textual.content import Content

from gridagent.common.plural import plural
from gridctl.model.cluster.hostlist import compress
from gridctl.model.display import units
from gridctl.model.display.live import FleetPicture
from gridctl.model.fleet import join_names
from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, MaintenanceEntry, MaintenanceSwap
from gridctl.tui.data.times import clock, utc
from gridctl.tui.views.maintenance.guide import Advice
from gridctl.tui.views.maintenance.schedule import STEPS, Lane
from gridctl.tui.widgets.text import short

_LINE_CELLS_MAX = 600
_IDENTITY = {"yes": ("bit-identical", "good"), "no": ("NOT bit-identical", "bad")}
_EVENTS = {**STEPS, "leaving": "taken out", "renewed": "back in service", "left": "skipped"}


def line(text: str, tone: str = "") -> Content:
    """Return text from the fleet as a line in one of the theme's colours."""
    return Content.styled(short(text, _LINE_CELLS_MAX), f"${tone}" if tone else "")


def advice(
    maintenance: Maintenance, now_unix_s: float, why_preview: str = "", doubt: str | None = ""
) -> Advice:
    """Return the next thing to do. `doubt` is that of `swap_doubt`; None until it is known."""
    if maintenance.state == "planned":
        return _on_plan(maintenance, now_unix_s, why_preview, doubt)
    entries = maintenance.entries
    keys = {"window.replan": "replan the rest"} if maintenance.untouched else {}
    if any(entry.phase == "quarantined" for entry in entries):
        keys = {"window.quarantine": "quarantine", **keys}
    if maintenance.state in ACTIVE:
        return _on_active(maintenance, now_unix_s, keys)
    tone = "good" if maintenance.state == "done" else "warn"
    keys |= {"view.maintenance": "all windows", "table.open": "details"}
    return Advice(f"{maintenance.state.capitalize()}: {maintenance.why}.", keys, "finish", tone)


def _on_plan(plan: Maintenance, now_unix_s: float, why_preview: str, doubt: str | None) -> Advice:
    change, confirm = {"window.replan": "change the plan"}, {"window.apply": "confirm"}
    look = {"table.down": "next node", "console.back": "back"}
    blocked = [entry for entry in plan.entries if entry.blocked]
    if why_preview:
        return Advice(f"This preview cannot be applied: {why_preview}.", change | look, "review", "warn")
    if now_unix_s + plan.terms.per_node_s > plan.end_unix_s:
        return Advice("This plan's window is over.", change | look, "review", "warn")
    if blocked:
        nodes = plural(len(plan.entries), "node")
        text = f"{len(blocked)} of {nodes} blocked. {blocked[0].node}: {blocked[0].why}"
        return Advice(text, change | {"window.apply": "confirm anyway"} | look, "review", "warn")
    if doubt is None:
        return Advice(
            "Checking whether the swaps would be bit-identical ...", confirm | change | look, "review"
        )
    if doubt:
        return Advice(doubt, change | {"window.apply": "confirm anyway"} | look, "review", "warn")
    return Advice("No blockers. Nothing happens until you confirm.", confirm | change | look, "review")


def _on_active(maintenance: Maintenance, now_unix_s: float, more: dict[str, str]) -> Advice:
    state, entries = maintenance.state, maintenance.entries
    keys = {"window.pause": "resume" if state == "paused" else "pause", **more, "window.cancel": "cancel"}
    keys = more if state == "ending" else keys
    if ready := join_names(entry.node for entry in entries if entry.awaits_person):
        left = units.elapsed(maintenance.end_unix_s - now_unix_s)
        text = f"Your turn: work on {ready} within {left}, or it is quarantined."
        return Advice(text, {"window.done": "work is done"} | keys, "follow", "warn")
    if state == "paused":
        return Advice(f"Paused ({maintenance.why}).", keys, "follow", "warn")
    keys = {"table.open": "details"} | keys
    if now_unix_s < maintenance.start_unix_s and state == "scheduled":
        wait = units.elapsed(maintenance.start_unix_s - now_unix_s)
        return Advice(f"Starts in {wait}. You can leave; `gridctl watch` must run then.", keys, "follow")
    out = join_names(f"{entry.node} ({STEPS[entry.phase]})" for entry in entries if entry.phase in OUT)
    if state == "ending":
        return Advice(f"Ending ({maintenance.why}). Still out: {out or 'none'}.", keys, "follow")
    if not out and (stuck := next((entry for entry in entries if entry.blocked), None)):
        return Advice(f"{stuck.node} cannot start: {stuck.why}", keys, "follow", "warn")
    return Advice(f"In progress: {out or 'the next node'}. It goes on if you leave.", keys, "follow")


def summary(maintenance: Maintenance, picture: FleetPicture) -> Iterator[Content]:
    """Yield the window with its limits, and the spares and jobs as they are now."""
    terms, length = maintenance.terms, units.elapsed(maintenance.end_unix_s - maintenance.start_unix_s)
    limits = f"{terms.max_parallel} at a time, {terms.per_rack} per rack"
    yield line(f"{utc(maintenance.start_unix_s)} for {length}   work: {terms.work}   {limits}")
    parked = [spare.node for spare in picture.spares if spare.state == "parked"]
    spares = f"{plural(len(parked), 'spare')} parked" + (
        f" on {short(compress(set(parked)), 16)}" if parked else ""
    )
    states = {
        job.name: f"{picture.state_of(job).replace('stalled', 'STALLED')}, step {job.step}"
        for job in picture.jobs
    }
    names = sorted({job for entry in maintenance.entries for job in entry.jobs})
    jobs = ", ".join(f"{name} ({states.get(name, 'not seen now')})" for name in names)
    yield line(f"{spares}   {plural(len(names), 'job')} touched{': ' if jobs else ''}{jobs}")


def details(lane: Lane, *, ascii_only: bool) -> Iterator[Content]:
    """Yield a node's steps, its swaps, and what it waits for."""
    entry = lane.entry
    if entry.phase != "waiting":
        yield Content(" > ").join(_steps(lane, "+" if ascii_only else "✓"))
    elif lane.spans:
        yield line(f"Expected from {clock(lane.spans[0].start_unix_s)} to {clock(lane.spans[-1].end_unix_s)}")
    yield from map(_swap, entry.swaps)
    if entry.why:
        yield line(entry.why, lane.tone)
    if entry.phase == "waiting" and lane.spans:
        yield line(_forecast(entry), "dim")


def _forecast(entry: MaintenanceEntry) -> str:
    swap = f"swap {plural(entry.ranks, 'rank')} of {join_names(entry.jobs)} > " if entry.jobs else ""
    rest = {"evict": "quarantine", "none": "test > return"}.get(entry.work, f"{entry.work} > test > return")
    return f"{swap}drain > {rest}"


def _steps(lane: Lane, tick: str) -> Iterator[Content]:
    """A step is ticked only if the node went on from it to a later one."""
    order = [*OUT[:-1], "renewed"]
    reached = max((order.index(phase) for phase, _ in lane.entry.entered if phase in order), default=-1)
    for at, step in enumerate(STEPS[phase] for phase in order[:-1]):
        took_s = [s.end_unix_s - s.start_unix_s for s in lane.spans if s.step == step and not s.forecast]
        if STEPS.get(lane.entry.phase) == step:
            yield line(f"[{step} {units.elapsed(sum(took_s))}]", "accent").stylize("bold")
        elif at < reached:
            yield (
                line(f"{tick} {step} {units.elapsed(sum(took_s))}", "good")
                if took_s
                else line(f"no {step}", "dim")
            )
        else:
            yield line(f"{step} STOPPED", "bad") if at == reached else line(step, "dim")


def _swap(swap: MaintenanceSwap) -> Content:
    if swap.state == "done":
        outcome, tone = _IDENTITY.get(swap.identity, ("bit-identity unverified", "warn"))
    else:
        outcome, tone = swap.state, "accent" if swap.state == "running" else "bad"
    return line(f"swap of {swap.job} to {join_names(swap.targets)}: {outcome} ({swap.run})", tone)


def events(maintenance: Maintenance, count: int) -> list[Content]:
    """Return the newest changes of phase, newest first."""
    found = sorted(((t, v.node, phase) for v in maintenance.entries for phase, t in v.entered), reverse=True)
    return [
        Content("  ").join((line(clock(t), "dim"), line(f"{node}  {_EVENTS.get(phase, phase)}")))
        for t, node, phase in found[:count]
    ]
