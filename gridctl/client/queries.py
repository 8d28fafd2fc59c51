"""Queries that the CLI and the console share."""

from math import ceil
from typing import TYPE_CHECKING

from gridctl.client import routes
from gridctl.model.display.digest import Digest, Repair
from gridctl.model.display.logs import LogQuery, Logs
from gridctl.model.recovery.fixes import Stall
from gridctl.model.recovery.protection import JobProtection

if TYPE_CHECKING:
    from gridctl.client.api import Client

NIGHT_S = 12 * 3600.0
#: Between two queries for a rank's newer output.
POLL_S = 1.0


def fetch_digest(client: "Client", last_s: float = NIGHT_S, job: str = "") -> Digest:
    """Return the digest of the last `last_s` seconds, of one job or of all. Raises what `Client` raises."""
    return client.request(routes.DIGEST, last_s=ceil(last_s), job=job)


def fetch_logs(client: "Client", job: str, query: LogQuery) -> Logs:
    """Return a rank's output. Raises `GridctlError`."""
    return client.request(routes.LOGS, query, job)


def protection_of(client: "Client", job: str = "", *, compare: bool = False) -> list[JobProtection]:
    """Return the protection of one running job, or of all.

    With `compare`, wait a few seconds for ranks that have not been compared with the spares yet.
    """
    return client.request(routes.PROTECTION, job=job, compare=[1] if compare else [])


def repairs_of(client: "Client") -> list[Repair]:
    """Return the nodes that await repair."""
    return client.view("repairs", Repair)


def stalls_of(client: "Client") -> list[Stall]:
    """Return the stalled jobs, the one that exits first in front."""
    return client.view("stalls", Stall)
