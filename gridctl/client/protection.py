"""Ask the controller how jobs are protected."""

from typing import TYPE_CHECKING
from urllib.parse import urlencode

from gridctl.errors import Refused
from gridctl.model.recovery.protection import JobProtection

if TYPE_CHECKING:
    from gridctl.client.api import Client


def protection_of(client: "Client", job: str = "", *, compare: bool = False) -> list[JobProtection]:
    """Return the protection of one running job, or of all; none from a controller that is too old.

    With `compare`, wait a few seconds for ranks that have not been compared with the spares yet.
    """
    query = urlencode({"job": job} | ({"compare": "1"} if compare else {}))
    try:
        return client.call("GET", f"/v1/protection?{query}", list[JobProtection])
    except Refused:
        return []
