"""Query the local agent from a command on the same node."""

import http.client
import json
from typing import Any

from gridagent import identity
from gridagent.errors import AgentError
from gridagent.home import Home

TIMEOUT_S = 10.0


def query_agent(home: Home, method: str = "GET", path: str = "/v1/status") -> dict[str, Any]:
    """Send a request and return the JSON response. Raises `AgentError`."""
    try:
        host, _, port = home.url_file.read_text().removeprefix("https://").rpartition(":")
        connection = http.client.HTTPSConnection(
            host.strip("[]"), int(port), timeout=TIMEOUT_S, context=identity.client_context(home.trust)
        )
        connection.request(method, path)
        answer: dict[str, Any] = json.loads(connection.getresponse().read())
    except (OSError, ValueError, http.client.HTTPException, identity.IdentityError) as error:
        raise AgentError(f"no response from the agent in {home.root} ({error}); is it running?") from None
    return answer
