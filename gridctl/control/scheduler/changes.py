"""Make a change in a scheduler, and journal it before and after."""

from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError, NoResponse, Refused
from gridctl.model.plans import Gate
from gridctl.model.records import Audit

#: A description of a change, and the function that makes it.
Change = tuple[str, Callable[[], Awaitable[None]]]


async def apply(fleet: FleetState, what: str, change: Change, gate: Gate, about: dict[str, Any]) -> None:
    """Raises `Refused` if this controller may not act now, and whatever the change raises."""
    text, make = change
    fleet.check_may_start("fleet")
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
