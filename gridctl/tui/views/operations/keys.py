"""The tenants' escrow keys. Shares are given on the command line: a screen may be shared."""

from operator import attrgetter

from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.security.keys import KeyStatus
from gridctl.tui.views.columns import several
from gridctl.tui.views.operations.base import DetailedList, column


class KeysView(DetailedList):
    """Whether each key can be used, and whose shares it waits for."""

    name, command, neighbours = "escrow", "gridctl keys status", ("escrow", "checkpoints")
    none = "No escrow keys: a job's first checkpoint makes one."
    key = attrgetter("tenant")
    shown = (
        column("tenant", 12, share=1),
        column("state", 10, tone=lambda s: "bad" * (s.state in ("locked", "unreadable"))),
        column("split", 16, share=1),
        column("todo", 12, share=3),
        column("given", 12, text=several),
        column("key", 16),
        column("older", 5, right=True),
    )

    def fetch(self, client: Client) -> list[KeyStatus]:
        return client.request(routes.KEYS)
