"""Fetch a rank's output."""

from typing import TYPE_CHECKING
from urllib.parse import quote

from gridctl.errors import Refused
from gridctl.model.display.logs import LogQuery, Logs

if TYPE_CHECKING:
    from gridctl.client.api import Client

POLL_S = 1.0
_READ_S = 60.0


def fetch_logs(client: "Client", job: str, query: LogQuery) -> Logs:
    """Raises `GridctlError`."""
    try:
        return client.call("POST", f"/v1/logs/{quote(job, safe='')}", Logs, query, _READ_S)
    except Refused as refused:
        if refused.code == "bad-request" and refused.text.endswith("Not Found"):
            raise Refused("version-skew", "this controller serves no logs: upgrade and restart it") from None
        raise
