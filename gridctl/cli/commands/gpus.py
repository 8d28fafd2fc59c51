"""`gridctl gpus`: each GPU's readings, errors and processes."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Annotated, Any

import msgspec
import typer

from gridctl.cli import complete
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, escape, print_notice
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.errors import UsageError
from gridctl.model.cluster import hostlist
from gridctl.model.fleet import Node
from gridctl.model.health.devices import NodeDevices, recent_errors, throttled_by

_PARALLEL = 8
_FIGURES = ("temp_c", "power_w", "util_pct", "mem_used_mib", "mem_total_mib")


def _column(name: str, *, figure: bool = False) -> Column:
    return Column(name, lambda item: item[name], _rounded if figure else None)


def _rounded(value: float | None) -> str:
    return "?" if value is None else f"{value:.0f}"


GPUS = (
    *map(_column, ("node", "gpu")),
    *(_column(name, figure=True) for name in (*_FIGURES, "errors")),
    Column("xids", lambda gpu: [seen.xid for seen in gpu["xids"]]),
    _column("note"),
)
PROCESSES = (
    *map(_column, ("node", "gpu", "pid", "user", "name", "role")),
    _column("mem_used_mib", figure=True),
)


def gpus(
    context: typer.Context,
    nodes: Annotated[
        str,
        typer.Argument(help="A node, a hostlist or NODE/GPU. Default: all.", autocompletion=complete.nodes),
    ] = "",
    where: Annotated[str, where_option(GPUS)] = "",
    output: Output = Format.table,
) -> None:
    """Show each GPU's readings, errors and processes.

    ERRORS counts memory, PCIe and NVLink errors of the last 10 minutes; `?` is unknown. JSON and YAML also
    have every other reading, and those 10 minutes as series.
    """
    nodes, only, *_ = (*nodes.split("/"), "")  # as the console names a GPU or its Xid
    try:
        names = hostlist.expand(nodes) if nodes else []
    except ValueError as error:
        raise UsageError(str(error)) from None
    controller, rows = Console.of(context).controller, []
    names = list(dict.fromkeys(names or [node.name for node in controller.view("nodes", Node)]))
    with ThreadPoolExecutor(_PARALLEL) as pool:
        answers = list(pool.map(lambda name: controller.get("devices", name, NodeDevices), names))
    for name, found in zip(names, answers, strict=True):
        if found.problem:
            print_notice(escape(f"{name}: {found.problem}"))
        rows += [_row(found, number) for number in found.gpu_numbers() if only in ("", str(number))]
    page = listing(rows, GPUS, "no GPUs were found; `gridctl doctor` shows what each node reads", where)
    processes = [gpu | process for gpu in page.items for process in gpu["processes"] or ()]
    below = [replace(listing(processes, PROCESSES, ""), title="Processes")] if processes else []
    present(replace(page, below=below), output)


def _row(found: NodeDevices, number: int) -> dict[str, Any]:
    gpu = found.readings(f"gpu:{number}")
    throttled = f"throttled: {', '.join(throttled_by(gpu))}" if throttled_by(gpu) else ""
    return {
        "node": found.node,
        "gpu": number,
        **{name: gpu.values.get(name) for name in _FIGURES},
        "errors": recent_errors(gpu),
        "xids": found.xids(f"gpu:{number}"),
        "note": "lost" if gpu.values.get("lost") else throttled if gpu.values else "no readings",
        "problem": found.problem,
        "every_s": found.report.every_s,
        **msgspec.structs.asdict(gpu),
        "processes": gpu.processes and list(map(msgspec.structs.asdict, gpu.processes)),
    }
