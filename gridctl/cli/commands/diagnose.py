"""`gridctl diagnose`: explain logs, tool output and telemetry. Needs no fleet and no controller."""

import sys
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
    running: Annotated[
        bool, typer.Option("--running", help="Look at your training processes on this machine.")
    ] = False,
    pid: Annotated[
        list[int] | None,
        typer.Option(min=1, max=1 << 22, help="Look only at this process and those below it."),
    ] = None,
    output: Output = Format.table,
) -> None:
    """Explain logs and tool output, or a running job: dmesg | gridctl diagnose.

    Reads kernel logs, job logs and the output of GPU, network, drive, BMC, Slurm and Kubernetes tools, also
    compressed, in archives or with the prefixes of pdsh, srun and kubectl. Applies the watchdog's rules,
    including policy.toml. What it does not understand is reported as missing_data.

    Also reads py-spy's stacks and the dumps of torch's flight recorder. With --running, it looks at a job for
    a few seconds, whoever has started it, and changes nothing. See docs/operate/diagnose.md.
    """
    from gridctl.cli.verdicts import verdicts
    from gridctl.config.files import detect_policy
    from gridctl.control.hosted import config
    from gridctl.detect.job.traces import judge_traces
    from gridctl.diagnose import diagnose as judge
    from gridctl.ports.inputs import open_inputs
    from gridctl.running import relay
    from gridctl.running.verdict import judge_looks

    policy = detect_policy(config.policy(Console.of(context).home))
    own_looks = []
    if running or pid:
        from gridctl.running.look import look

        own_looks.append(look(pid or [], policy))
    with open_inputs(files or ([] if own_looks else [Path("-")])) as given:
        looks, rest = relay.take_looks(given)
        known = [*judge_looks([*own_looks, *looks]), *judge_traces(rest, policy.thresholds.straggler)]
        found: list[Diagnosis] = judge(rest, policy, known)
    if output is Format.table:
        text = verdicts(found, terminal_width() or _WIDTH, use_colour())
        is_piped = own_looks and not sys.stdout.isatty()
        pager.show(relay.with_look(text, own_looks[0]) if is_piped else text)
        return
    items: list[dict[str, Any]] = msgspec.to_builtins(found)
    present(
        Page(data=items, columns=COLUMNS, items=items, extra=(Column("hosts", lambda d: d["hosts"]),)), output
    )
