"""`gridctl topology`: where nodes stand, and how far they are from each other."""

from collections.abc import Callable
from typing import Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, listing, present, where_over
from gridctl.model.topology import Place


def _known(form: str) -> Callable[[float | None], str]:
    return lambda value: "?" if value is None else format(value, form)


PLACES = (
    Column("node", lambda p: p.node),
    Column("rack", lambda p: p.rack),
    Column("nvlink", lambda p: p.nvlink_domain),
    Column("switch", lambda p: p.switch),
    Column("zone", lambda p: p.cooling_zone),
    Column("power_w", lambda p: p.power_w, _known(".0f")),
    Column("headroom_w", lambda p: p.headroom_w, _known(".0f")),
    Column("links", lambda p: p.link_share, _known(".0%")),
    Column("uplink", lambda p: p.uplink_share, _known(".0%")),
    Column("mig", lambda p: p.mig_gpus),
    Column("barred", lambda p: p.barred, wraps=True),
)
LATENCIES = (
    Column("node", lambda its: its.node),
    Column("peer", lambda its: its.peer),
    Column("rtt_us", lambda its: its.rtt_us, _known(".0f")),
    Column("slo_us", lambda its: its.slo_us, _known("g")),
    Column("met", lambda its: its.met, {True: "met", False: "NOT MET", None: "unknown"}.__getitem__),
)


def topology(
    context: typer.Context, where: Annotated[str, where_over(PLACES)] = "", output: Output = Format.table
) -> None:
    """Racks, NVLink domains, switches and cooling zones, with head-room and load: spares rank by them."""
    found = Console.of(context).controller.view("places", Place)
    present(listing(found, PLACES, "no nodes: `gridctl enroll NODE` adds one", where), output)


def latency(
    context: typer.Context, where: Annotated[str, where_over(LATENCIES)] = "", output: Output = Format.table
) -> None:
    """Time round trips between neighbours, in racks and across. Ends with 7 unless all meet the SLO.

    It is TCP between the agents' addresses, as their kernels time it: not RDMA.
    """
    found = Console.of(context).controller.latencies()
    present(listing(found, LATENCIES, "fewer than two nodes answer", where), output)
    if not (found and all(its.met for its in found)):
        raise typer.Exit(Exit.NOT_VERIFIED)
