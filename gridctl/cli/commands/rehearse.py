"""`gridctl rehearse` and `gridctl rehearsals`: try handovers on idle hardware, and list the results."""

import dataclasses
import getpass
import json
import os
import platform
import re
import signal
import socket
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from msgspec.structs import replace

import gridctl
from gridagent.common.redact import redacted
from gridagent.common.script import is_python, script_args
from gridagent.wire.rehearsal import ASSUMPTIONS, Program
from gridctl.actions.nodes import REHEARSE, STOP
from gridctl.cli import complete
from gridctl.cli.confirm import who
from gridctl.cli.context import Console, DryRun, node_names, time_option
from gridctl.cli.exits import Exit
from gridctl.cli.follow import calls_page
from gridctl.cli.output import Column, Format, print_notice
from gridctl.cli.page import Output, Page, listing, local_time, present, print_preview, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.errors import GridctlError, NoResponse, UsageError
from gridctl.model.display.units import duration, rate, size
from gridctl.model.plans import Gate
from gridctl.model.recovery.rehearsals import (
    CONFIRMATION,
    DEADLINE_S,
    DEADLINE_S_MAX,
    STEPS,
    STEPS_MAX,
    STEPS_MIN,
    AssumptionResult,
    Preview,
    Rehearsal,
    RehearsalRequest,
    slot_line,
)

if TYPE_CHECKING:
    from gridctl.client.api import Client

_POLL_S = 0.3
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_EXITS = {"passed": Exit.OK, "stopped": Exit.RUN_ABORTED}

TRIALS = (
    Column("trial", lambda t: t.name),
    Column("state", lambda t: t.state),
    Column("losses", lambda t: None if t.name == "baseline" else t.losses),
    Column("digests", lambda t: None if t.name == "baseline" else t.digests),
    Column("pause_s", lambda t: t.pause_s, lambda s: "-" if s is None else duration(s)),
    Column("moved_bytes", lambda t: t.state_bytes, lambda count: size(count) if count else "-"),
    Column("bandwidth", lambda t: t.bytes_per_s, lambda speed: rate(speed) if speed else "-"),
    Column("text", lambda t: t.text.partition("\n")[0], wraps=True),
)
REHEARSALS = (
    Column("id", lambda r: r.id),
    Column("started_unix_s", lambda r: r.started_unix_s, local_time),
    Column("state", lambda r: r.state),
    Column("nodes", lambda r: r.place),
    Column("job", lambda r: r.script or "built-in"),
    Column("combination", lambda r: "; ".join(map(str, r.combinations)), wraps=True),
)


@changes("start or stop a rehearsal", dry_run=DryRun)
def rehearse(
    change: Change,
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="-- python SCRIPT ARGS", help="Your own job, instead of the built-in one."),
    ] = None,
    nodes: Annotated[
        str,
        typer.Option(
            metavar="HOSTLIST",
            autocompletion=complete.nodes,
            help="Use these idle nodes, at least three. The last is the spare.",
        ),
    ] = "",
    local: Annotated[bool, typer.Option("--local", help="Use this machine's GPUs, or else its CPU.")] = False,
    auto: Annotated[
        bool, typer.Option("--framework", help="Run an unchanged Trainer or Lightning script.")
    ] = False,
    env: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="Set a variable, e.g. NCCL_ALGO=Ring.")
    ] = None,
    steps: Annotated[
        int, typer.Option(min=STEPS_MIN, max=STEPS_MAX, help="Train so many steps in each trial.")
    ] = STEPS,
    ranks_per_node: Annotated[
        int, typer.Option(min=0, max=64, help="Set the ranks per node; 0: one for each GPU.")
    ] = 0,
    deadline: Annotated[
        float | None, time_option("Stop and clean up after this time; 30m by default.")
    ] = None,
    stop: Annotated[
        str, typer.Option(metavar="ID", autocompletion=complete.rehearsals, help="Stop a running rehearsal.")
    ] = "",
    report: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Write a redacted report here; with --local or GPUs, by default to ID.json."
        ),
    ] = None,
    dry_run: DryRun = False,
) -> None:
    """Try a swap, a kill and a restore on idle hardware.

    A job trains undisturbed twice, then with a swap, an aborted swap, a killed node and a restore. Exits with
    7 unless all losses and final states are known to be bit-identical, and with 6 if it was stopped.
    Ctrl-C stops it and cleans up.
    """
    deadline_s = DEADLINE_S if deadline is None else deadline
    if [bool(nodes), local, bool(stop)].count(True) != 1:
        raise UsageError("give one of --nodes HOSTLIST, --local and --stop ID")
    if not 0 < deadline_s <= DEADLINE_S_MAX:
        raise UsageError("--deadline must be more than 0 and at most 24h")
    _check_report(report)
    request = RehearsalRequest(
        nodes=node_names(nodes) if nodes else [],
        program=_program(command or [], env or [], auto=auto),
        ranks_per_node=ranks_per_node,
        steps=steps,
        deadline_s=deadline_s,
    )
    change.begin()
    if stop:
        found = change.client.get("rehearsal", stop, Rehearsal)
        change.show(_page(found if change.dry_run else change.run(STOP, stop)))
        return
    if local:
        ended = _run_locally(change, request)
        _record(change.console, ended)
    else:
        gate = _confirm(change, change.client.request(routes.REHEARSAL_PREVIEW, request))
        ended = _run(change.client, request, gate)
    change.show(_page(ended))
    _write_report(ended, report)
    raise typer.Exit(_EXITS.get(ended.state, Exit.NOT_VERIFIED))


def rehearsals(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(
            metavar="ID", autocompletion=complete.rehearsals, help="The rehearsal whose report to show."
        ),
    ] = "",
    report: Annotated[
        Path | None, typer.Option(metavar="FILE", help="With an ID: write a redacted report for a bug here.")
    ] = None,
    output: Output = Format.table,
) -> None:
    """List rehearsals, or show one's report."""
    if report and not name:
        raise UsageError("--report needs a rehearsal's ID: `gridctl rehearsals` lists them")
    _check_report(report)
    client = Console.of(context).controller
    if name:
        present(_page(found := client.get("rehearsal", name, Rehearsal)), output)
        if report:
            _write_report(found, report)
    else:
        empty = "no rehearsal yet: run `gridctl rehearse --nodes HOSTLIST`"
        present(listing(client.view("rehearsals", Rehearsal), REHEARSALS, empty), output)


def _program(argv: list[str], env: list[str], *, auto: bool) -> Program:
    if argv and not (is_python(argv[0]) and script_args(argv)):
        raise UsageError(
            f"cannot rehearse {argv[0]!r}: after --, give one rank's command, `python SCRIPT ...` or"
            " `python -m MODULE ...`. The rehearsal starts the ranks itself, so leave out the launcher"
        )
    if wrong := [item for item in env if not re.match(r"[A-Za-z_][A-Za-z0-9_]*=", item)]:
        raise UsageError(f"invalid --env {wrong[0]!r}: use NAME=VALUE")
    return Program(argv, os.getcwd() if argv else "/", dict(item.split("=", 1) for item in env), auto)


def _confirm(change: Change, preview: Preview) -> Gate:
    page = _page(preview.rehearsal)
    if change.dry_run:
        change.show(
            dataclasses.replace(page, data=to_full_builtins(preview), below=[calls_page(preview.calls)])
        )
        raise typer.Exit
    if change.yes:  # the report has them too, but only minutes later
        for note in preview.rehearsal.notes:
            print_notice(f"note: {note}")
    return change.confirm(CONFIRMATION, page)


def _run_locally(change: Change, request: RehearsalRequest) -> Rehearsal:
    from gridctl.demo.assumptions import check_assumptions
    from gridctl.demo.rehearsal import divide, find_gpus, local_controller, require_script
    from gridctl.demo.slot_costs import measure_slots
    from gridctl.runbook.rehearsal import outline

    nodes, machine = divide(gpus := find_gpus()), socket.gethostname()
    request = replace(request, nodes=list(nodes))
    require_script(script_args(request.program.argv))
    gate = _confirm(change, Preview(replace(outline(request, min(map(len, nodes.values()))), local=machine)))
    results: list[AssumptionResult] = []
    for result in check_assumptions([gpu.name for gpu in gpus[:2]], request.program.env) if gpus else ():
        print_notice(f"assumption {len(results) + 1} of {len(ASSUMPTIONS)} {result.line}")
        results.append(result)
    slots = measure_slots([gpu.name for gpu in gpus], request.program.env)
    for cost in slots:
        print_notice(f"slot on {slot_line(cost)}")
    with local_controller(nodes, request.program) as client:
        return replace(_run(client, request, gate), local=machine).with_assumptions(results).with_slots(slots)


def _check_report(path: Path | None) -> None:
    if path and (path.exists() or not os.access(path.parent, os.W_OK)):
        raise UsageError(f"--report {path}: name a new file in a folder that you can write to")


_PERSONAL = ("who", "reason", "local", "script")
#: The folders of a path, and an IPv4 address that is no part of a version.
_FOLDERS = re.compile(r"(?<![\w.])(?:/[^\s/:'\"]+)+/")
_ADDRESS = re.compile(r"(?<![\w.+-])(?:[0-9]{1,3}\.){3}[0-9]{1,3}(?![\w.])")


def report_of(rehearsal: Rehearsal) -> dict[str, Any]:
    """Return the rehearsal with its nodes numbered, and what else could tell the site apart left out."""
    names = {name: f"node{number}" for number, name in enumerate(rehearsal.nodes, 1)}
    names |= {rehearsal.local: "HOST", rehearsal.who: "USER", getpass.getuser(): "USER"}
    words = "|".join(map(re.escape, sorted(filter(None, names), key=len, reverse=True)))
    named = re.compile(rf"(?<![\w-])(?:{words})(?![\w-])")

    def clean(value: Any) -> Any:
        if isinstance(value, str):
            text = _ADDRESS.sub("ADDRESS", _FOLDERS.sub(".../", value))
            return named.sub(lambda found: names[found[0]], text)
        if isinstance(value, dict):
            return {key: clean(item) for key, item in value.items()}
        return [clean(item) for item in value] if isinstance(value, list) else value

    fields = {key: value for key, value in msgspec.to_builtins(rehearsal).items() if key not in _PERSONAL}
    versions = {"gridctl": gridctl.__version__, "python": platform.python_version()}
    return {**versions, "system": platform.platform(), **clean(redacted(fields))}


def _write_report(rehearsal: Rehearsal, path: Path | None) -> None:
    if not (path or rehearsal.local or any(one.gpu_model for one in rehearsal.combinations)):
        return
    path = path or Path(f"{rehearsal.id}.json")
    try:
        with open(path, "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file:
            print(json.dumps(report_of(rehearsal), indent=2), file=file)
    except OSError as error:
        print_notice(f"cannot write the report to {path}: {error.strerror}. `-o json` prints it, unredacted")
    else:
        print_notice(f"wrote a redacted report to {path}: read it, and attach it to a bug")


def _record(console: Console, rehearsal: Rehearsal) -> None:
    """Journal a local result in the user's own fleet. A failure must not cost them the report."""
    if console.home.context is None and not console.home.fleet_file.exists():
        print_notice("the result is not journaled: this home has no fleet, so this report is the only copy")
        return
    try:
        console.controller.request(routes.REHEARSAL_RECORD, rehearsal)
    except GridctlError as error:
        print_notice(f"the result is not journaled: {error}")


def _run(client: "Client", request: RehearsalRequest, gate: Gate) -> Rehearsal:
    """Start a rehearsal and follow it to its end; stop it if this command is interrupted."""
    signals: list[int] = []
    # Not an exception, which could come between the start and the answer that has the id.
    before = {number: signal.signal(number, lambda got, _: signals.append(got)) for number in _STOP_SIGNALS}
    try:
        rehearsal, shown = REHEARSE.call(client, "", gate, request=request), set()
        while rehearsal.state == "running" and not signals:
            for position, trial in enumerate(rehearsal.trials, 1):
                if trial.state == "running" and trial.name not in shown:
                    shown.add(trial.name)
                    progress = f"trial {position} of {len(rehearsal.trials)}"
                    print_notice(f"{rehearsal.id}: {trial.name}: {trial.text} ({progress})")
            time.sleep(_POLL_S)
            rehearsal = client.get("rehearsal", rehearsal.id, Rehearsal)
    except NoResponse as error:
        error.add_note("the next controller cleans up; without one, the nodes do so at the deadline")
        raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if signals:
        stopped = STOP.call(client, rehearsal.id, Gate(who=who(), reason="interrupted", yes=True))
        print_preview(_page(stopped))
        raise typer.Exit(Exit.INTERRUPTED)
    return rehearsal


def _page(rehearsal: Rehearsal) -> Page:
    facts, planned = rehearsal.summary(), rehearsal.state == "planned"
    if planned:
        facts.append(("deadline", duration(rehearsal.deadline_s)))
    for trial in rehearsal.trials:
        facts += [(f"{trial.name} output", line) for line in trial.text.splitlines()[1:]]
    shown = (TRIALS[0], TRIALS[-1]) if planned else ()
    return Page(
        data=to_full_builtins(rehearsal), columns=TRIALS, items=rehearsal.trials, facts=facts, shown=shown
    )
