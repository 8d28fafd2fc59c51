"""The controller's digest."""

from math import ceil
from urllib.parse import urlencode

from gridctl.client.api import Client
from gridctl.model.display.digest import Digest

NIGHT_S = 12 * 3600.0


def fetch_digest(client: Client, last_s: float = NIGHT_S, job: str = "") -> Digest:
    """Return the digest of the last `last_s` seconds, of one job or of all. Raises what `Client` raises."""
    query = urlencode({"last_s": ceil(last_s), "job": job}, errors="replace")
    return client.call("GET", f"/v1/digest?{query}", Digest)
