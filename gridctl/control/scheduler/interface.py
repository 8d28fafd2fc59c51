"""What gridctl asks of a scheduler, and how a change is journaled. One contract test holds both to it."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Protocol

from msgspec.structs import replace

from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError, NoResponse, Refused
from gridctl.model.cluster.scheduler import Allocation, SchedulerNode, Workload
from gridctl.model.plans import Gate
from gridctl.model.records import Audit
from gridctl.runbook.scheduling import SchedulerView

#: A description of a change, and the function that makes it.
Change = tuple[str, Callable[[], Awaitable[None]]]


class Scheduler(Protocol):
    """Every call asks the scheduler itself, never a cache. `about` a node, it may leave out the others.

    Raises:
        NoResponse: its state is unknown, and a change may have been made.
        Refused, ConfigError: nothing was changed.
    """

    name: str
    away_code: str  #: the refusal that stands for its `NoResponse`

    async def view(self, about: str = "") -> SchedulerView:
        """Return all nodes."""

    async def node(self, name: str) -> SchedulerNode | None:
        """Read a node in order to change it; None if there is none. `busy` need not be set."""

    async def workloads(self, about: str = "") -> list[Workload]:
        """Return what holds or awaits nodes."""

    async def allocations(self, ids: Collection[str], known: Mapping[str, Allocation]) -> list[Allocation]:
        """Return those of `ids` that are its own, even if they have ended. `known`: its earlier answers."""

    async def drain(self, node: SchedulerNode, who: str, reason: str) -> None:
        """Keep new work off a node that was just read, unless someone else took it out. Its work goes on."""

    async def resume(self, node: SchedulerNode) -> None:
        """Return a node that was just read to service, if gridctl took it out."""


def refuse_if(objection: str) -> None:
    """Raise `Refused` unless the objection is ""."""
    if objection:
        raise Refused("not-now", f"{objection}; nothing was changed")


async def apply(fleet: FleetState, what: str, change: Change, gate: Gate, about: dict[str, Any]) -> None:
    """Make a change, and journal it before and after. Raises `Refused`, and whatever the change raises."""
    text, make = change
    fleet.checks.may_start("fleet")
    if any(node.status and "fleet" in node.status.frozen for node in fleet.nodes.values() if node.reachable):
        raise Refused("frozen", "the fleet is frozen; run `gridctl thaw` once the cause is resolved")
    record = Audit(what=what, who=gate.who, reason=gate.reason, rest=about)
    fleet.state.write(replace(record, state="begun", text=f"{text} ({gate.reason})"))
    try:
        fleet.role.check_leads()  # it may have been frozen while it waited for the journal
        await make()
    except GridctlError as error:
        state = "unknown" if isinstance(error, NoResponse) else "failed"
        fleet.state.write(replace(record, state=state, text=str(error)))
        raise
    fleet.state.write(replace(record, state="done", text=text))
