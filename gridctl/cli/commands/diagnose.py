"""`gridctl diagnose`: explain logs, tool output and telemetry. Needs no fleet and no controller."""

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from gridctl.cli import pager
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, key_columns, terminal_width, use_colour
from gridctl.cli.page import Output, Page, present
from gridctl.model.health.diagnosis import Diagnosis

COLUMNS = (
    *key_columns("severity", "kind"),
    Column("device", lambda d: d["pci"] or ""),
    *key_columns("action", "when", "fault"),
    Column("moves the job", lambda d: d["preempt_job"]),
    Column("events", lambda d: d["event_count"]),
    Column("why", lambda d: f"{'; '.join(d['why']['evidence'])} [{d['why']['rule']}]"),
)
#: The width of the text in a pipe or a file.
_WIDTH = 100


def diagnose(
    context: typer.Context,
    files: Annotated[
        list[Path] | None,
        typer.Argument(help="Read these files, folders or archives; with - or none, read stdin."),
    ] = None,
    output: Output = Format.table,
) -> None:
    """Explain logs and tool output: dmesg | gridctl diagnose.

    Reads kernel logs, job logs and the output of GPU, network, drive, BMC, Slurm and Kubernetes tools, also
    compressed, in archives or with the prefixes of pdsh, srun and kubectl. Applies the watchdog's rules,
    including policy.toml. What it does not understand is reported as missing_data.
    See docs/operate/diagnose.md.
    """
    from gridctl.cli.verdicts import verdicts
    from gridctl.config.files import detect_policy
    from gridctl.control.hosted import config
    from gridctl.diagnose import diagnose as judge
    from gridctl.ports.inputs import open_inputs

    policy = detect_policy(config.policy(Console.of(context).home))
    with open_inputs(files or [Path("-")]) as given:
        found: list[Diagnosis] = judge(given, policy)
    if output is Format.table:
        pager.show(verdicts(found, terminal_width() or _WIDTH, use_colour()))
        return
    items: list[dict[str, Any]] = msgspec.to_builtins(found)
    present(
        Page(data=items, columns=COLUMNS, items=items, extra=(Column("hosts", lambda d: d["hosts"]),)), output
    )
