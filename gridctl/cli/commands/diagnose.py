"""`gridctl diagnose`: explain logs, tool output and telemetry. Needs no fleet and no controller."""

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, Page, present
from gridctl.model.diagnosis import Diagnosis

COLUMNS = (
    Column("severity", lambda d: d["severity"]),
    Column("kind", lambda d: d["kind"]),
    Column("device", lambda d: d["pci"] or ""),
    Column("action", lambda d: d["action"]),
    Column("when", lambda d: d["when"]),
    Column("fault", lambda d: d["fault"]),
    Column("moves the job", lambda d: d["preempt_job"]),
    Column("events", lambda d: d["event_count"]),
    Column("why", lambda d: f"{'; '.join(d['why']['evidence'])} [{d['why']['rule']}]"),
)


def diagnose(
    context: typer.Context,
    files: Annotated[
        list[Path] | None, typer.Argument(help="Read these files; with - or none, read stdin.")
    ] = None,
    output: Output = Format.table,
) -> None:
    """Explain logs and tool output: dmesg | gridctl diagnose.

    Applies the watchdog's rules, including policy.toml. Logs may be larger than memory; a large pipe is
    spooled to a temporary file (TMPDIR). A JSON document may have up to 32 Mi characters, and a log may
    hold many. Only the first 8192 characters of a line are read, and the first 4 million of a Slurm node
    table.
    """
    from gridctl.config import detect_policy, load_policy
    from gridctl.diagnose import diagnose as judge
    from gridctl.ports.inputs import open_inputs

    policy = detect_policy(load_policy(Console.of(context).home))
    with open_inputs(files or [Path("-")]) as given:
        found: list[Diagnosis] = judge(given, policy)
    items: list[dict[str, Any]] = msgspec.to_builtins(found)
    present(Page(data=items, columns=COLUMNS, items=items), output)
