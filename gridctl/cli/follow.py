"""Show plans, dry runs and runs, and follow a run: its progress goes to stderr, its result to stdout."""

import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NoReturn

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, display_width, escape, print_notice, wrap
from gridctl.cli.page import Page, local_time, present, to_full_builtins
from gridctl.common.cells import flatten
from gridctl.errors import NoResponse
from gridctl.model.display.plan_text import evidence, first_of, verdict
from gridctl.model.display.units import duration
from gridctl.model.plans import DryCall, Plan
from gridctl.model.runbooks import REJOIN
from gridctl.model.runs import ENDS, Run

#: A step's progress is printed once in this time.
_PROGRESS_S = 10.0
POLL_S = 0.2
#: The ends of a run that has undone its steps. One that could not is held, or has failed.
_UNDONE = ("aborted", "rolled-back")

TOOK = Column(
    "took_s",
    lambda one: one.ended_unix_s - one.started_unix_s if one.ended_unix_s else None,
    lambda took_s: "-" if took_s is None else duration(took_s),
)
STEPS = (
    Column("step", lambda s: s.name),
    Column("state", lambda s: s.state),
    TOOK,
    Column("code", lambda s: s.code),
    Column("text", lambda s: s.error or s.text, wraps=True),
)

MOVES = (
    Column("rank", lambda m: m.rank),
    Column("from", lambda m: m.origin or m.source.node),
    Column("state_from", lambda m: m.source.state_from or m.source.node),
    Column("to", lambda m: m.target.node),
    Column("gpus", lambda m: m.gpus),
)
PLANNED_STEPS = (
    Column("step", lambda s: s.name),
    Column("calls", lambda s: len(s.calls)),
    Column("undone_by", lambda s: sorted({call.kind for call in s.inverse})),
    Column("deadline_s", lambda s: s.deadline_s, duration),
    Column("text", lambda s: s.text, wraps=True),
)
BLOCKERS = (Column("code", lambda b: b.code), Column("text", lambda b: b.text, wraps=True))
RANKING = (
    Column("node", lambda r: r.node),
    Column("behind_for", lambda r: r.behind, label="ranked lower because"),
    Column("reasons", lambda r: ", ".join(r.reasons), wraps=True),
)
SOURCES = (
    Column("source", lambda s: s.name),
    *attribute_columns("chosen", "steps_lost"),
    Column("text", lambda s: s.text, wraps=True),
)
CALLS = attribute_columns("step", "when", "method", "url", "kind", "args")
CALLS_SHOWN = (
    *CALLS[:2],
    Column("call", lambda c: " ".join(filter(None, (c.method, c.url, c.kind, flatten(c.args)))), wraps=True),
)


def plan_page(plan: Plan, why_not: str = "") -> Page:
    """Return a plan's page: its verdict, then the evidence. `why_not`: why the plan is only a preview."""
    facts = [*evidence(plan), ("expires", local_time(plan.expires_unix_s)), ("digest", plan.digest)]
    below = [
        Page(data=None, columns=MOVES, items=plan.moves, title=plan.traits.moves_title),
        Page(data=None, columns=RANKING, items=plan.ranking, title="Spares, best first; --to overrides"),
        Page(data=None, columns=SOURCES, items=plan.sources, title="Sources of state, in order"),
        Page(data=None, columns=BLOCKERS, items=plan.blockers, title=_blockers_title(plan)),
    ]
    return Page(
        data=to_full_builtins(plan),
        columns=PLANNED_STEPS,
        items=plan.steps,
        verdict=verdict(plan, time.time(), why_not),
        facts=facts,
        below=below,
        title="Steps",
    )


def _blockers_title(plan: Plan) -> str:
    if plan.traits.restarts or plan.identity != "no":
        return "What you accept"
    return "Why it would not be bit-identical"


def calls_page(calls: Sequence[DryCall]) -> Page:
    """Return a page with one row per call, in order."""
    return Page(
        data=[to_full_builtins(call) for call in calls], columns=CALLS, items=calls, shown=CALLS_SHOWN
    )


def run_page(run: Run) -> Page:
    """Return a page with a run and its steps."""
    facts = [
        ("run", run.id),
        ("state", run.state),
        ("why", run.text if run.text.startswith(run.code) else f"{run.code}: {run.text}"),
        ("plan", run.plan),
        ("incident", run.incident),
        ("node", run.node),
        ("to", ", ".join(run.targets)),
        ("job", run.job),
        ("who", run.who),
        ("started", local_time(run.started_unix_s)),
        ("ended", local_time(run.ended_unix_s) if run.ended_unix_s else ""),
        *(run.transfer.facts() if run.transfer else ()),
        ("bit-identical", run.assurance),
        *run.proof_facts(),
        *(("verified", text) for text in run.verified),
        *(("unverified", text) for text in run.unverified),
        *(("differs", text) for text in run.differs),
    ]
    return Page(data=to_full_builtins(run), columns=STEPS, items=run.steps, facts=facts)


def _result(run: Run) -> str:
    if any(step.name == REJOIN for step in run.steps):
        return f"{run.job}: the ranks from {run.node} have rejoined on {', '.join(run.targets)}."
    pause_s = run.transfer.measured.pause_s if run.transfer else None
    pause = "was not measured" if pause_s is None else f"was {duration(pause_s)}"
    how = "grew onto" if run.grows else f"moved from {run.node} to"
    moved = f"{run.job}: {how} {', '.join(run.targets)}; the cutover's pause {pause}."
    return f"{moved} Bit-identical: {run.assurance}."


def _report_news(run: Run, reported: dict[str, str]) -> None:
    for step in run.steps:
        if step.state != "planned" and reported.get(step.name) != step.state:
            reported[step.name] = step.state
            print_notice(f"{step.name}: {step.state}" + (f" ({step.error})" if step.error else ""))
        period = f"{step.name} {time.monotonic() // _PROGRESS_S}"
        if step.progress and reported.get("period") != period and reported.get("progress") != step.progress:
            reported.update(period=period, progress=step.progress)
            print_notice(f"{step.name}: {step.progress}")
    if run.awaits_control and "control" not in reported:
        reported["control"] = ""
        print_notice("Two processes contradict the third. Waiting for the controller's conclusion.")


def _brief_page(run: Run) -> Page:
    """Return how a run has ended, without its steps."""
    why = f"{run.code}: {run.text}" if run.code and not run.text.startswith(run.code) else run.text
    facts = [
        ("run", f"{run.state}; its steps: gridctl run show {run.id}"),
        ("why", why if run.state != "done" else ""),
        ("differs", first_of(run.differs)),
    ]
    return Page(data=None, columns=(), items=(), verdict=facts)


@contextmanager
def _showing_step(run: Run, *, wanted: bool) -> Iterator[None]:
    """On a terminal, show the step under way in a line that is erased again."""
    step = next((step for step in run.steps if step.state == "started"), None)
    if not (wanted and step and sys.stderr.isatty()):
        yield
        return
    text = escape(f"{step.name}: {step.progress or step.text}")
    line = wrap(text, max(shutil.get_terminal_size().columns - 1, 1))[0]
    with suppress(OSError):
        print(line, end="\r", file=sys.stderr, flush=True)
    try:
        yield
    finally:
        with suppress(OSError):
            sys.stderr.write(" " * display_width(line) + "\r")


def _wait(console: Console, run: Run, *, brief: bool) -> Run:
    reported: dict[str, str] = {}
    try:
        while True:
            if not brief:
                _report_news(run, reported)
            if run.next_run:
                print_notice(f"Run {run.id} was rolled back. Run {run.next_run} tries the next spare.")
                reported.clear()
            elif (run.state in ENDS and not (run.replanning or run.awaits_control)) or run.state in (
                "held",
                "interrupted",
            ):
                return run
            with _showing_step(run, wanted=brief):
                time.sleep(POLL_S)
                run = console.controller.driven_run(run.next_run or run.id)
    except KeyboardInterrupt:
        print_notice(f"The run continues. To follow it again: gridctl run attach {run.id}")
        raise typer.Exit(Exit.INTERRUPTED) from None
    except NoResponse:
        print_notice(f"The state of run {run.id} is unknown. To check it: gridctl run show {run.id}")
        raise


def follow_rollback(console: Console, run: Run, form: Format) -> None:
    """Wait until a rollback ends, and print its run.

    Raises:
        typer.Exit: a step could not be undone, or the wait was interrupted.
        NoResponse: the controller stopped responding.
    """
    run = _wait(console, run, brief=False)
    present(run_page(run), form)
    if run.state not in _UNDONE:
        _exit_unfinished(run)
    print_notice(f"Run {run.id} is rolled back; nothing is left to undo.")


def _exit_unfinished(run: Run) -> NoReturn:
    if run.state not in ENDS:
        print_notice(
            f"The run is {run.state}. Use gridctl run resume {run.id}, or gridctl run rollback {run.id}"
        )
    raise typer.Exit(Exit.RUN_ABORTED)


def follow(
    console: Console, run: Run, form: Format | None, *, detach: bool = False, brief: bool = False
) -> Run:
    """Wait until a run ends or needs an operator, and return it. `brief` leaves out its steps.

    Without a `form`, a run that succeeds is not printed.

    Raises:
        typer.Exit: the run did not complete, or the wait was interrupted.
        NoResponse: the controller stopped responding.
    """
    page = _brief_page if brief and form in (None, Format.table) else run_page
    if detach:
        present(page(run), form or Format.table)
        print_notice(f"The run continues. To follow it: gridctl run attach {run.id}")
        return run
    run = _wait(console, run, brief=brief)
    if form or run.state != "done":
        present(page(run), form or Format.table)
    if run.state == "done":
        if run.targets and run.identity:
            unverified = [first_of(run.unverified)] if brief and run.unverified else run.unverified
            for line in (_result(run), *(f"Unverified: {text}" for text in unverified)):
                print_notice(line)
        return run
    _exit_unfinished(run)
