"""Ask for a second person, wait for them, and answer as one."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model.plans import Gate
from gridctl.model.security.team import APPROVAL_HEADER, Approval, ApprovalRequest

POLL_S = 0.5


def ask(client: Client, request: ApprovalRequest) -> Approval:
    """Ask for approval; or return the caller's open request for the same action."""
    return client.request(routes.ASK_APPROVAL, request)


def answer(client: Client, name: str, verb: str, gate: Gate) -> Approval:
    """Approve or deny a request."""
    return client.request(routes.ANSWER_APPROVAL, gate, name, verb)


@contextmanager
def approved(client: Client, approval: Approval, wanted: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Wait for the second person while `wanted`; the block's calls use the approval. Raises `Refused`."""
    while approval.state == "pending" and wanted():
        time.sleep(POLL_S)
        approval = client.get("approval", approval.id, Approval)
    if approval.is_open and not wanted():
        approval = answer(client, approval.id, "deny", Gate(who="", reason="no longer wanted", yes=True))
    if approval.state != "approved":
        by = f" by {approval.second}: {approval.answer}" if approval.state == "denied" else ""
        raise Refused("needs-approval", f"nothing was done: {approval.id} is {approval.state}{by}")
    client.headers[APPROVAL_HEADER] = approval.id
    try:
        yield
    finally:
        del client.headers[APPROVAL_HEADER]
