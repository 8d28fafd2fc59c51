"""`gridctl topology` and `gridctl latency`: where nodes are located, and the latency between them."""

from collections.abc import Callable
from typing import Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.client import routes
from gridctl.model.cluster.topology import Place


def _formatter(form: str) -> Callable[[float | None], str]:
    return lambda value: "?" if value is None else format(value, form)


PLACES = (
    *attribute_columns("node", "rack"),
    Column("nvlink", lambda p: p.nvlink_domain),
    Column("switch", lambda p: p.switch),
    Column("zone", lambda p: p.cooling_zone),
    Column("power_w", lambda p: p.power_w, _formatter(".0f")),
    Column("headroom_w", lambda p: p.headroom_w, _formatter(".0f")),
    Column("links", lambda p: p.link_share, _formatter(".0%")),
    Column("uplink", lambda p: p.uplink_share, _formatter(".0%")),
    Column("mig", lambda p: p.mig_gpus),
    Column("barred", lambda p: p.barred, wraps=True),
)
LATENCIES = (
    *attribute_columns("node", "peer"),
    Column("rtt_us", lambda link: link.rtt_us, _formatter(".0f")),
    Column("slo_us", lambda link: link.slo_us, _formatter("g")),
    Column("met", lambda link: link.met, {True: "met", False: "NOT MET", None: "unknown"}.__getitem__),
)


def topology(
    context: typer.Context, where: Annotated[str, where_option(PLACES)] = "", output: Output = Format.table
) -> None:
    """Show racks, NVLink domains, switches and cooling zones.

    Includes power headroom and load. Spares are ranked by all of these.
    """
    found = Console.of(context).controller.view("places", Place)
    present(listing(found, PLACES, "no nodes: `gridctl enroll NODE` adds one", where), output)


def latency(
    context: typer.Context, where: Annotated[str, where_option(LATENCIES)] = "", output: Output = Format.table
) -> None:
    """Measure the round-trip time between neighbouring nodes.

    Covers pairs within and across racks. This is the kernel's TCP round-trip time between the agents'
    addresses, not RDMA. Exits with 7 unless all pairs meet the SLO.
    """
    found = Console.of(context).controller.request(routes.LATENCY)
    present(listing(found, LATENCIES, "fewer than two nodes respond", where), output)
    if not (found and all(link.met for link in found)):
        raise typer.Exit(Exit.NOT_VERIFIED)
