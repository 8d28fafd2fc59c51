"""Query the local agent from a command on the same node."""

import json
from http import HTTPStatus
from typing import Any

from gridagent.common import https, identity
from gridagent.common.home import Home
from gridagent.errors import AgentError
from gridagent.node.users.guest_home import GuestHome

TIMEOUT_S = 10.0
_REASON_BYTES_MAX = 200


def query_agent(home: Home, method: str = "GET", path: str = "/v1/status") -> dict[str, Any]:
    """Send a request and return the JSON response. Raises `AgentError`."""
    if isinstance(home, GuestHome):  # a guest has no certificate, and can only ask for the status
        return home.status()
    try:
        url = home.url_file.read_text().strip() + path
        response = https.request(method, url, identity.client_context(home.trust), timeout_s=TIMEOUT_S)
        if response.status != HTTPStatus.OK:
            raise AgentError(
                f"the agent in {home.root} refused {method} {path} with status {response.status}:"
                f" {_reason(response.body)!a}"
            )
        answer: dict[str, Any] = json.loads(response.body)
    except (OSError, ValueError, identity.IdentityError) as error:
        raise AgentError(f"no response from the agent in {home.root} ({error}); is it running?") from error
    return answer


def _reason(body: bytes) -> str:
    """Return the text of a `Refusal`, or else the start of the body."""
    try:
        return str(json.loads(body)["text"])
    except (ValueError, LookupError, TypeError):
        return body[:_REASON_BYTES_MAX].decode(errors="replace")
