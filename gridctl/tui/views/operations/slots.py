"""The slots of the pool of spares."""

from gridctl.client.api import Client
from gridctl.model.recovery.pool import NO_SLOTS, SlotRow
from gridctl.tui.views.operations.base import DetailedList, column


class SlotsView(DetailedList):
    """Where gridctl keeps spares parked, and why a place is vacant."""

    name, command, neighbours = "slots", "gridctl spares slots", ("slots", "spares")
    none = f"{NO_SLOTS.capitalize()}."
    key = staticmethod(lambda row: f"{row.node} {row.slot}")
    shown = (
        column("node", 12, share=1),
        column("state", 10, tone=lambda row: "warn" * (row.state in ("vacant", "returning"))),
        column("gpus", 8, text=lambda gpus: " ".join(map(str, gpus)) or "-"),
        column("user", 8),
        column("job", 10, share=1),
        column("why", 16, share=3),
    )

    def fetch(self, client: Client) -> list[SlotRow]:
        return client.view("slots", SlotRow)
