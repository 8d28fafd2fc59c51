"""Apply a plan, and abort, roll back or resume its run."""

from collections.abc import Callable

from gridctl.actions.verb import DISRUPTIVE, Verb
from gridctl.model.display.live import FleetPicture
from gridctl.model.runs import Run


def _run(picture: FleetPicture, name: str) -> Run | None:
    return next((run for run in picture.runs if run.id == name), None)


def _abortable(picture: FleetPicture, name: str) -> str:
    run = _run(picture, name)
    if run is None or run.state == "running":
        return ""
    return f"{name} is {run.state}: nothing to abort"


def _undoable(picture: FleetPicture, name: str) -> str:
    run = _run(picture, name)
    return f"{name} is running: abort it" if run is not None and run.state == "running" else ""


def _held(picture: FleetPicture, name: str) -> str:
    run = _run(picture, name)
    if run is None or run.state in ("held", "interrupted"):
        return ""
    return f"{name} is {run.state}: only held or interrupted runs can be resumed"


def _unapplied(picture: FleetPicture, name: str) -> str:
    run = next((run for run in picture.runs if run.plan == name), None)
    return f"already applied by run {run.id}" if run else ""


def _apply(on: str, command: str, warning: str = "") -> Verb[Run]:
    return Verb(
        "apply",
        "a",
        on,
        f"apply this plan as shown{warning}",
        DISRUPTIVE,
        f"{command} apply {{name}}",
        lambda client, name, gate: client.apply(name, gate),
        lambda _, run: f"run {run.id} started",
        _unapplied,
    )


def _control(verb: str, key: str, text: str, unless: Callable[[FleetPicture, str], str]) -> Verb[Run]:
    return Verb(
        verb,
        key,
        "run",
        text,
        DISRUPTIVE,
        f"run {verb} {{name}}",
        lambda client, name, gate: getattr(client, verb)(name, gate),
        lambda name, run: f"{name}: {run.state}",
        unless,
    )


APPLY = _apply("plan", "swap")
ABORT = _control("abort", "b", "stop before the commit; the original ranks keep training", _abortable)
ROLLBACK = _control("rollback", "k", "undo its steps, newest first", _undoable)
RESUME = _control("resume", "e", "continue the run", _held)

VERBS = (APPLY, _apply("reset", "reset", "; cannot be undone"), ABORT, ROLLBACK, RESUME)
