"""Ask the controller which jobs are stalled."""

from typing import TYPE_CHECKING

from gridctl.errors import Refused
from gridctl.model.recovery.fixes import Stall

if TYPE_CHECKING:
    from gridctl.client.api import Client


def stalls_of(client: "Client") -> list[Stall]:
    """Return the stalled jobs, the one that exits first in front; none from a controller that is too old."""
    try:
        return client.view("stalls", Stall)
    except Refused:
        return []
