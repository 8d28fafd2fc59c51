"""`gridctl demo`: fail a node of a local fleet and prove that the job is unaffected."""

import enum
import subprocess
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gridctl.cli.commands.rehearse import TRIALS
from gridctl.cli.commands.tui import require_terminal
from gridctl.cli.confirm import check_can_confirm, consent
from gridctl.cli.context import Reason, Yes, to_gate
from gridctl.cli.exits import Exit
from gridctl.cli.follow import plan_page
from gridctl.cli.output import Column, Format, key_columns
from gridctl.cli.page import Output, Page, present, print_preview, to_full_builtins
from gridctl.errors import GridctlError, UsageError
from gridctl.model.display.units import duration, size
from gridctl.model.plans import Plan
from gridctl.model.recovery.quorum import NOT_IDENTICAL
from gridctl.model.runs import Run

if TYPE_CHECKING:
    from gridctl.client.api import Client


class Sabotage(enum.StrEnum):
    """Ways to corrupt the transfer on purpose."""

    bit = "bit"
    moment = "moment"
    rng = "rng"
    buffer = "buffer"
    nan = "nan"


class Framework(enum.StrEnum):
    """The training framework of the demo job."""

    trainer = "trainer"
    lightning = "lightning"
    accelerate = "accelerate"
    deepspeed = "deepspeed"


_PACKAGES = {
    Framework.trainer: ("transformers", "accelerate"),
    Framework.lightning: ("lightning",),
    Framework.accelerate: ("accelerate",),
    Framework.deepspeed: ("deepspeed",),
}
RANKS = (
    Column("rank", lambda r: r["rank"]),
    Column("steps", lambda r: len(r["losses_hex"])),
    *key_columns("identical", "first_difference"),
    Column("last_loss", lambda r: r["losses_hex"][-1] if r["losses_hex"] else ""),
)
DIGESTS = (
    Column("state", lambda pair: pair[0]),
    Column("identical", lambda pair: pair[1]["identical"]),
    Column("swap", lambda pair: pair[1]["swap"]),
    Column("control", lambda pair: pair[1]["control"]),
)


def demo(
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="-- python SCRIPT ARGS", help="Swap and kill a rank of your own script instead."
        ),
    ] = None,
    fsdp: Annotated[bool, typer.Option("--fsdp", help="Train with FSDP2 instead of DDP.")] = False,
    framework: Annotated[
        Framework | None,
        typer.Option(help="Train with a framework. The Trainer and Lightning scripts are unmodified."),
    ] = None,
    ranks_per_node: Annotated[
        int,
        typer.Option(min=1, max=4, help="Set the ranks per node. They move at one boundary, all or none."),
    ] = 1,
    evacuate: Annotated[
        str, typer.Option(help="Evacuate only this device of the node, e.g. gpu:1.", metavar="DEVICE")
    ] = "",
    sabotage: Annotated[
        Sabotage | None,
        typer.Option(help="Corrupt the transfer. This must be detected, and training must continue."),
    ] = None,
    console: Annotated[
        bool, typer.Option("--console", help="Open the console during training and do the swap yourself.")
    ] = False,
    quorum: Annotated[
        bool,
        typer.Option(
            "--quorum", help="Take quorum steps: kill a replica, see it replaced, and replay the run."
        ),
    ] = False,
    night: Annotated[
        bool,
        typer.Option("--night", help="Leave the job alone with a dozen faults, and read the morning digest."),
    ] = False,
    yes: Yes = False,
    reason: Reason = "",
    output: Output = Format.table,
) -> None:
    """Fail a node of a live job on this machine.

    Starts four agents, a job of three ranks and a warm spare, then injects a memory fault on the second
    node. The same job then runs undisturbed, and every loss of the two runs is compared. Exits with 7 if
    they differ.

    Your own script trains 40 steps undisturbed, with a swap, and with a kill, each time in a temporary copy
    of this folder. Nothing is asked. Exits with 7 unless the runs are known to be bit-identical.
    """
    from gridctl.demo import Options, run

    flags = {
        "--fsdp": fsdp,
        "--framework": framework,
        "--ranks-per-node": ranks_per_node > 1,
        "--evacuate": evacuate,
        "--sabotage": sabotage,
        "--console": console,
        "--quorum": quorum,
        "--night": night,
    }
    given = {flag for flag, value in flags.items() if value}
    if command:
        _script_demo(command, given, output)
        return
    if night:
        if given - {"--night", "--fsdp", "--framework"} or framework not in (None, "trainer"):
            raise typer.BadParameter("--night has faults of its own; add only --fsdp or --framework trainer")
        _check_options(fsdp=fsdp, framework=framework, ranks_per_node=1, evacuate="")
        _night_demo(framework.value if framework else "fsdp" if fsdp else "ddp", output)
        return
    if console:
        require_terminal()
    if quorum:
        if given - {"--quorum", "--console"}:
            raise typer.BadParameter("--quorum has a job and a fault of its own; add only --console")
        _quorum_demo(output, console=console)
        return
    if not console:
        check_can_confirm(yes=yes, reason=reason)
    _check_options(fsdp=fsdp, framework=framework, ranks_per_node=ranks_per_node, evacuate=evacuate)

    def apply_plan(client: "Client", plan: Plan) -> str:
        if console:
            return _run_console(client)
        if not yes:
            print_preview(plan_page(plan))
        return client.apply(plan.id, to_gate(consent(plan.node, yes=yes, reason=reason), plan.digest)).id

    options = Options(
        fsdp=fsdp,
        ranks_per_node=ranks_per_node,
        evacuate=evacuate,
        sabotage=sabotage.value if sabotage else "",
        framework=framework.value if framework else "",
    )
    report = run(options, apply_plan)
    present(_page(report), output)
    if not _identical(report):
        raise typer.Exit(Exit.NOT_VERIFIED)


def _script_demo(command: list[str], flags: set[str], output: Format) -> None:
    from gridctl.demo.script import answer, program_for, run

    if flags:
        raise UsageError(f"{min(flags)} is for the built-in job: omit it, or the command")
    program = program_for(command)
    _require_packages("demo", "torch")
    rehearsal = run(program)
    identical, lines = answer(rehearsal)
    trials = [trial for trial in rehearsal.trials if trial.state != "skipped" or trial.text]
    page = Page(
        data={
            "identical": identical,
            "answer": lines[0][1],
            "advice": [text for label, text in lines if label == "next"],
            **to_full_builtins(rehearsal),
        },
        columns=TRIALS,
        items=trials if len(trials) > 1 or not output.is_table else [],
        shown=TRIALS[:5],
        verdict=[
            (label if not at or label != lines[at - 1][0] else "", text)
            for at, (label, text) in enumerate(lines)
        ],
    )
    present(page, output)
    if not identical:
        raise typer.Exit(Exit.NOT_VERIFIED)


def _night_demo(script: str, output: Format) -> None:
    from gridctl.demo.night import run
    from gridctl.notify.digest import lines

    report, digest = run(script)
    if output.is_table:
        losses = f"NOT identical: {', '.join(report['differences'])}"
        losses = "bit-identical to an undisturbed run" if report["identical"] else losses
        print(f"{report['steps']} steps; losses and final state are {losses}", "", *lines(digest), sep="\n")
    else:
        columns = key_columns("fault", "acted_s", "lost_s")
        present(Page(data=report, columns=columns, items=report["faults"]), output)
    if not report["identical"]:
        raise typer.Exit(Exit.NOT_VERIFIED)


def _quorum_demo(output: Format, *, console: bool) -> None:
    from gridctl.demo.quorum import run

    _require_packages("demo", "torch", "numpy")
    report = run(_open_console if console else lambda: None)
    rejoin = report["run"]
    facts = [
        ("steps", report["steps"]),
        ("replaced", f"{rejoin['node']} by {', '.join(rejoin['targets'])}, without a confirmation"),
        ("note", NOT_IDENTICAL),
        ("replay", "bit-identical" if report["replay_identical"] else "NOT identical"),
    ]
    runs = (Column("demo", lambda pair: pair[1]["demo"]), Column("replay", lambda pair: pair[1]["replay"]))
    digests = list(report["digests"].items())
    below = [Page(data=None, columns=(*DIGESTS[:2], *runs), items=digests, title="Final state")]
    columns = key_columns("replica", "steps", "processes")
    page = Page(
        data=report, columns=columns, items=report["replicas"], facts=facts, below=below, title="Replicas"
    )
    present(page, output)
    if not report["replay_identical"]:
        raise typer.Exit(Exit.NOT_VERIFIED)


def _check_options(*, fsdp: bool, framework: Framework | None, ranks_per_node: int, evacuate: str) -> None:
    """Raise before anything is started if the options do not fit, or a package is missing."""
    devices = [f"gpu:{number}" for number in range(ranks_per_node)]
    if evacuate and (evacuate not in devices or ranks_per_node == 1):
        raise typer.BadParameter(
            f"invalid --evacuate {evacuate} with --ranks-per-node {ranks_per_node}: the device must exist"
            " and must not be the node's only one"
        )
    if fsdp and framework:
        raise typer.BadParameter("--fsdp works only with the plain training loop; omit --framework")
    _require_packages("demo", "torch", "numpy")
    if framework:
        _require_packages(framework.value, *_PACKAGES[framework])


def _require_packages(extra: str, *modules: str) -> None:
    """Raise `GridctlError` naming each of `modules` that is not installed; `extra` installs them."""
    if missing := [module for module in modules if find_spec(module) is None]:
        # By path, not by name: an index may offer somebody else's package under ours.
        raise GridctlError(
            f"the demo trains a real model, but {sys.executable} is missing {' and '.join(missing)};"
            f" in a clone of gridctl, run `pip install -c constraints.txt '.[{extra}]'`"
        )


def _open_console() -> None:
    subprocess.run([sys.executable, "-m", "gridctl", "tui"], check=False)  # its home is in the environment


def _run_console(client: "Client") -> str:
    """Open the console on the demo's fleet; return the ID of the newest run started there."""
    _open_console()
    runs = client.view("runs", Run)
    if not runs:
        raise GridctlError("the console was closed before a swap was started; nothing to compare")
    return runs[-1].id


def _identical(report: dict[str, Any]) -> bool:
    ranks = all(rank["identical"] for rank in report["ranks"])
    digests = all(digest["identical"] for digest in report["digests"].values())
    return ranks and digests and report["steps"] == {"lost": 0, "repeated": 0}


def _page(report: dict[str, Any]) -> Page:
    pause, steps = report["pause"], report["steps"]
    parts = ", ".join(f"{name} {duration(ms / 1e3)}" for name, ms in pause["parts_ms"].items())
    facts = [
        ("handover", report["outcome"]),
        *(("found", line) for line in report["found"]),
        ("losses and state", "bit-identical" if _identical(report) else "NOT identical"),
        ("steps", f"{steps['lost']} lost, {steps['repeated']} repeated"),
        ("longest pause", f"{duration(pause['worst_excess_ms'] / 1e3)} above the median step time"),
        (
            "cutover",
            f"{duration(pause['cut_ms'] / 1e3)} ({parts}; the rest: messages, two durable writes)",
        ),
        ("slowest preparation step", f"{duration(pause['prepare_excess_ms'] / 1e3)} above the median"),
        ("transferred", size(report["bytes"])),
        ("incident", report["incident"].get("id", "")),
    ]
    below = [Page(data=None, columns=DIGESTS, items=list(report["digests"].items()), title="Final state")]
    return Page(
        data=report,
        columns=RANKS,
        items=report["ranks"],
        facts=facts,
        below=below,
        title="Losses at every step",
    )
