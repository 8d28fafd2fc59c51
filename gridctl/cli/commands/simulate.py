"""`gridctl simulate`: generate a recording of a simulated fleet, with its ground truth. Needs no fleet."""

from pathlib import Path
from typing import Annotated

import typer

from gridagent.common.plural import plural
from gridctl.cli.output import emit, print_notice
from gridctl.errors import ConfigError, UsageError

NODE_HOURS_MAX = 2_000_000  #: a recording of about a terabyte
#: Nodes x nodes x hours x times: an event in a job is noted for each of its nodes, and the plan is in memory.
PLAN_SIZE_MAX = 5_000_000_000
_PLAN_NODES_MIN = 64


def simulate(
    out: Annotated[
        Path | None, typer.Option(help="Write the recording to this file: .jsonl or .jsonl.gz.")
    ] = None,
    nodes: Annotated[
        int, typer.Option(min=2, max=100_000, help="Simulate this many nodes, including spares.")
    ] = 64,
    hours: Annotated[float, typer.Option(min=0.5, max=100_000, help="Simulate this many hours.")] = 24.0,
    seed: Annotated[int, typer.Option(help="Set the random seed; the same seed gives the same bytes.")] = 1,
    times: Annotated[
        float, typer.Option(min=0.0, max=100_000, help="Multiply all fault and noise rates by this factor.")
    ] = 1.0,
    incident: Annotated[
        str, typer.Option(help="Simulate one known incident instead; `list` names them.")
    ] = "",
) -> None:
    """Generate a recording of a simulated fleet.

    The ground truth is written next to it, as NAME.truth.json.
    """
    from gridctl.ports.recording.reader import truth_path
    from gridctl.simulate.emit import play, write
    from gridctl.simulate.incidents import INCIDENTS, incident_story
    from gridctl.simulate.layout import fleet
    from gridctl.simulate.plan import life

    if incident == "list":
        emit("".join(f"{name}: {scenario.what}\n" for name, scenario in INCIDENTS.items()))
        return
    if incident and incident not in INCIDENTS:
        unknown = ConfigError(f"unknown incident {incident!r}; available:")
        for name, scenario in INCIDENTS.items():
            unknown.add_note(f"  {name}: {scenario.what}")
        raise unknown
    if out is None:
        raise UsageError("no output file; pass --out FILE")
    if incident:
        story, hours, counts = incident_story(incident, seed)
    else:
        _check_size(nodes, hours, times)
        story, counts = life(fleet(nodes, str(seed)), hours, times), {}
    name = incident or f"fleet-{seed}"
    truth = story.truth(**counts)
    records = write(out, story.fleet.header(name), play(story, hours), truth)
    faults = plural(len(truth.faults), "fault")
    print_notice(f"{out}: {plural(records, 'record')}, {faults}; ground truth in {truth_path(out)}")


def _check_size(nodes: int, hours: float, times: float) -> None:
    if nodes * hours > NODE_HOURS_MAX:
        raise UsageError(
            f"{nodes:,} nodes for {hours:g} hours exceed the limit of {NODE_HOURS_MAX:,} node-hours: "
            "lower --nodes or --hours"
        )
    if (size := nodes * max(nodes, _PLAN_NODES_MIN) * hours * times) > PLAN_SIZE_MAX:
        raise UsageError(
            f"the simulation has {size / PLAN_SIZE_MAX:.3g} times as many events as the limit allows: "
            "lower --nodes, --hours or --times"
        )
