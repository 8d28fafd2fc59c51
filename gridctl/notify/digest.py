"""The digest as text, and who is sent one each morning. Times of day are local; no clock is read."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE, NOT_CHECKED
from gridctl.model.display import units
from gridctl.model.display.digest import (
    AWAITING_REPAIR,
    BEGAN_AGAIN,
    CUT_SHORT,
    ENDED,
    FAILED_AGAIN,
    GAVE_UP,
    RECOVERED,
    RUNNING,
    Digest,
    FaultRecord,
    Repair,
    Waiting,
)
from gridctl.model.display.moments import local_time
from gridctl.model.recovery.divergence import steps_text
from gridctl.model.recovery.remarks import Remarks
from gridctl.model.recovery.sizes import SmallerSpan
from gridctl.model.runs import PARTLY
from gridctl.notify.config import Config
from gridctl.notify.messages import Message, one_line
from gridctl.notify.schedule import DIGEST, Notice, NoticeHistory

#: Kinds of receiver that wake nobody.
_QUIET = ("mail", "slack", "webhook")
#: Of each section of a message. Chat services refuse long ones.
_ROWS_MAX = 30
_REPEATS = {NOISE: "within noise", DIFFERS: "DIFFER", NOT_CHECKED: "not checked"}
_OUTCOMES = {
    RUNNING: "being recovered",
    GAVE_UP: "left to a person",
    ENDED: "over without a recovery",
    FAILED_AGAIN: "failed again before any progress",
    BEGAN_AGAIN: "began again from nothing",
}


def summary(
    faults: Sequence[FaultRecord],
    swaps: Sequence[FaultRecord],
    waiting: Sequence[Waiting],
    skipped: Mapping[str, Sequence[int]] | None = None,
    smaller: Sequence[SmallerSpan] = (),
    other_faults: Sequence[FaultRecord] = (),
    repairs: Sequence[Repair] = (),
    slowdowns: Sequence[FaultRecord] = (),
    remarks: Mapping[str, Remarks] | None = None,
) -> str:
    """Return the digest in one line."""
    parts = [] if other_faults or remarks else ["no faults"]
    if faults:
        where = f"{plural(len(faults), 'fault')} in {plural(len({fault.job for fault in faults}), 'job')}"
        parts = [f"{where}, {_outcomes(faults)}", _losses(faults)]
    if other_faults:
        parts.append(f"{plural(len(other_faults), 'node fault')} that stopped no job")
    if slowdowns:
        lost = units.duration(sum(one.lost_s or 0.0 for one in slowdowns))
        parts.append(f"{plural(len(slowdowns), 'slowdown')}, which cost at least {lost}")
    if swaps:
        undone = sum(swap.outcome != RECOVERED for swap in swaps)
        parts.append(plural(len(swaps), "automatic swap") + (f" ({undone} not done)" if undone else ""))
    parts += _remarked(remarks or {}, skipped or {})
    for job, steps in (skipped or {}).items():
        parts.append(f"{one_line(job)} has skipped {steps_text(steps)}, and is NOT bit-identical")
    if smaller:
        names = {span.job for span in smaller}
        who = one_line(smaller[0].job) if len(names) == 1 else plural(len(names), "job")
        lost = units.elapsed(sum(span.lost_s for span in smaller))
        parts.append(f"{who} ran on fewer ranks, which cost about {lost} of training")
    if waiting:
        parts.append(plural(len(waiting), "incident needs", "incidents need") + " a person")
    if repairs:
        parts.append(plural(len(repairs), "node awaits", "nodes await") + " repair")
    return "; ".join(parts)


def _remarked(remarks: Mapping[str, Remarks], skipped: Mapping[str, Sequence[int]]) -> Iterator[str]:
    """The causes are in a section of their own."""
    diverged = [job for job, found in remarks.items() if found.diverged]
    doubted = [job for job, found in remarks.items() if found.doubts and job not in skipped]
    for jobs, one, several in (
        (diverged, "has diverged", "have diverged"),
        (doubted, "is not bit-identical", "are not bit-identical"),
    ):
        if jobs:
            yield f"{one_line(jobs[0])} {one}" if len(jobs) == 1 else f"{len(jobs)} jobs {several}"


def with_silences_cut_short(digest: Digest, job: str) -> Digest:
    """Return the digest as its controller will journal it, once it knows that the job was stopped."""
    silences = [
        FaultRecord(
            t_unix_s=one.t_unix_s,
            incident=one.incident,
            job=job,
            node="",
            what=f"{CUT_SHORT}: {one.title}",
            outcome=ENDED,
            lost_s=max(0.0, digest.until_unix_s - one.silent_unix_s),
        )
        for one in digest.waiting
        if one.silent_unix_s
    ]
    waiting = [one for one in digest.waiting if not one.silent_unix_s]
    return replace(digest, waiting=waiting, slowdowns=[*digest.slowdowns, *silences])


def after_end(digest: Digest) -> Digest:
    """Return the digest of a job whose ranks have all exited, so that no recovery is under way any more."""
    faults = [replace(fault, outcome=ENDED) if fault.outcome == RUNNING else fault for fault in digest.faults]
    text = summary(
        faults,
        digest.swaps,
        digest.waiting,
        digest.skipped_steps,
        digest.smaller,
        digest.other_faults,
        digest.repairs,
        digest.slowdowns,
        digest.remarks,
    )
    return replace(digest, faults=faults, summary=text)


def outcome_text(fault: FaultRecord) -> str:
    """Return what has become of a fault."""
    if fault.outcome == RECOVERED:
        return "recovered by a person" if fault.person else "recovered without a person"
    return _OUTCOMES.get(fault.outcome, fault.outcome)


def _outcomes(faults: Sequence[FaultRecord]) -> str:
    texts = [outcome_text(fault) for fault in faults]
    if len(set(texts)) == 1:
        return ("all " if len(texts) > 1 else "") + texts[0]
    return ", ".join(f"{texts.count(text)} {text}" for text in sorted(set(texts), reverse=True))


def _losses(faults: Sequence[FaultRecord]) -> str:
    times_s = [fault.least_lost_s for fault in faults if fault.least_lost_s is not None]
    steps = [fault.steps_lost for fault in faults if fault.steps_lost is not None]
    if not (times_s or steps):
        return "the time and steps lost are unknown"
    is_more = len(times_s) < len(faults) or any(fault.may_have_lost_more for fault in faults)
    time_text = ("at least " if is_more else "") + units.duration(sum(times_s))
    steps_text = ("at least " if len(steps) < len(faults) else "") + plural(sum(steps), "step")
    if len(steps) < len(faults) and not sum(steps):
        steps_text = "an unknown number of steps"
    return f"{time_text if times_s else 'an unknown time'} and {steps_text} lost"


def sections(digest: Digest) -> Iterator[tuple[str, list[str]]]:
    """Yield the heading and the lines of each part that is not empty. Untrusted text is sanitised."""
    waiting = [[local_time(w.t_unix_s), w.incident, w.severity, _waiting_text(w)] for w in digest.waiting]
    faults = [_row(fault, outcome_text(fault).removesuffix(" without a person")) for fault in digest.faults]
    others = [[local_time(f.t_unix_s), f.node, f.incident, f.what] for f in digest.other_faults]
    repairs = [[local_time(r.t_unix_s), r.node, r.incident, r.title] for r in digest.repairs]
    slowdowns = [[local_time(s.t_unix_s), s.job, units.duration(s.lost_s), s.what] for s in digest.slowdowns]
    words = {RECOVERED: "done", GAVE_UP: "not done"}
    swaps = [_row(swap, words.get(swap.outcome, swap.outcome)) for swap in digest.swaps]
    remarks = [[job, text] for job, found in digest.remarks.items() for text in found.lines]
    for heading, titles, rows in (
        ("Needs a person now", "SINCE,INCIDENT,SEVERITY,WHAT", waiting),
        (AWAITING_REPAIR, "SINCE,NODE,INCIDENT,WHAT FAILED", repairs),
        (_faults_heading(digest.faults), "TIME,JOB,HOW,TIME LOST,STEPS LOST,OUTCOME,WHAT FAILED", faults),
        ("Node faults that stopped no job", "TIME,NODE,INCIDENT,WHAT FAILED", others),
        ("Slowdowns that are over", "TIME,JOB,TIME LOST,WHAT WAS SLOW", slowdowns),
        ("Automatic swaps", "TIME,JOB,RUNBOOK,PAUSE,STEPS LOST,OUTCOME,WHY", swaps),
        ("Jobs on fewer ranks", "SINCE,JOB,RANKS,FOR,TRAINING LOST", list(map(_size_row, digest.smaller))),
        ("Nodes that are still out", "NODE,STATE,WHY", [[n.node, n.state, n.why] for n in digest.nodes_out]),
        ("Results in doubt", "JOB,WHY", remarks),
    ):
        if rows:
            cells = [titles.split(","), *([one_line(cell) or "-" for cell in row] for row in rows)]
            widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
            yield heading, ["  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in cells]


def _faults_heading(faults: Sequence[FaultRecord]) -> str:
    of_nodes = sum(fault.is_node_fault for fault in faults)
    return f"Faults ({of_nodes} of a node, which `gridctl ask mtbf` counts)" if of_nodes else "Faults"


def _size_row(span: SmallerSpan) -> list[str]:
    times = [units.elapsed(time_s) for time_s in (span.until_unix_s - span.from_unix_s, span.lost_s)]
    return [local_time(span.from_unix_s), span.job, f"{span.ranks} of {span.full_ranks}", *times]


def _waiting_text(waiting: Waiting) -> str:
    acked = waiting.acked_by and f"acknowledged by {waiting.acked_by}"
    return "; ".join(filter(None, (waiting.title, acked, waiting.why)))


def repeats_text(fault: FaultRecord) -> str:
    """Return what the repeated steps have shown; "" if none was repeated."""
    if fault.repeats in (IDENTICAL, PARTLY):  # the text says how many steps were compared
        return fault.repeats_text
    return fault.repeats and f"repeated steps {_REPEATS.get(fault.repeats, fault.repeats)}"


def _row(entry: FaultRecord, outcome: str) -> list[str]:
    steps = "?" if entry.steps_lost is None else str(entry.steps_lost)
    if repeats := repeats_text(entry):
        outcome += f", {repeats}"
    return [
        local_time(entry.t_unix_s),
        entry.job,
        entry.rung,
        _time_lost_text(entry),
        steps,
        outcome,
        f"{entry.what}; {entry.extent}" if entry.extent else entry.what,
    ]


def _time_lost_text(entry: FaultRecord) -> str:
    text = units.duration(entry.least_lost_s)
    if entry.lacks_startup and entry.lost_s is None:
        return f"{text} + start"
    return f">{text}" if entry.may_have_lost_more and entry.least_lost_s is not None else text


def period(digest: Digest) -> str:
    """Return the line that names the digest's period."""
    form = "%Y-%m-%d %H:%M"
    return f"from {local_time(digest.since_unix_s, form)} to {local_time(digest.until_unix_s, f'{form} %z')}"


def lines(digest: Digest, rows_max: int | None = None) -> list[str]:
    """Return the digest's text, the summary first."""
    found = [digest.summary, period(digest)]
    for heading, (titles, *rows) in sections(digest):
        found += ["", heading, titles, *rows[:rows_max]]
        if rows_max is not None and len(rows) > rows_max:
            found.append(f"  ... and {len(rows) - rows_max} more: gridctl digest --since 1d")
    return found


def message(notice: Notice, digest: Digest) -> Message:
    """Render a morning digest."""
    subject, text = f"[digest] {digest.summary}", lines(digest, _ROWS_MAX)[1:]
    return Message(notice=notice, severity="info", subject=subject, lines=text, subjects=[])


def due_digests(
    now_unix_s: float, at: str, config: Config, tenants: Sequence[str], history: NoticeHistory
) -> Iterator[tuple[Notice, str, float, float]]:
    """Yield the digests that were not sent since it was last `at`: notice, tenant, and the period's ends."""
    hour, minute = map(int, at.split(":"))
    until = datetime.fromtimestamp(now_unix_s).replace(
        hour=hour, minute=minute, second=0, microsecond=0, fold=0
    )
    if until.timestamp() > now_unix_s:
        until -= timedelta(days=1)
    for receiver, tenant in _readers(config, tenants):
        route = f"{DIGEST}/{tenant}".removesuffix("/")
        last_unix_s = history.digests.get((route, receiver), (until - timedelta(days=1)).timestamp())
        if datetime.fromtimestamp(last_unix_s).date() < until.date():
            thread = f"{DIGEST}-{until.timestamp():.0f}"
            notice = Notice(thread=thread, route=route, receiver=receiver, event=DIGEST, incidents=[])
            yield notice, tenant, last_unix_s, until.timestamp()


def _readers(config: Config, tenants: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield receiver and tenant; "" for the whole site's digest, which a tenant's receiver must not get."""
    has_tenants = any("tenant" in route.match for route in config.route)
    for name in (receiver.name for receiver in config.receiver if receiver.kind in _QUIET):
        routes = [
            route
            for route in config.route
            if name in route.receivers or any(name in level.receivers for level in route.escalate)
        ]
        limited = [route for route in routes if "tenant" in route.match]
        if any(not route.match for route in routes) or not (limited if routes else has_tenants):
            yield name, ""
        else:
            yield from ((name, tenant) for tenant in tenants if any(r.is_for(tenant) for r in limited))
