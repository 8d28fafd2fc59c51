"""Carry out an action for which the controller may demand a second person."""

from collections.abc import Callable
from typing import TypeVar

from gridctl.cli.confirm import Consent
from gridctl.cli.context import Console
from gridctl.cli.output import print_notice
from gridctl.errors import Refused
from gridctl.model.security.team import ApprovalRequest

T = TypeVar("T")


def with_approval(
    console: Console, action: str, subject: str, confirmation: Consent, do: Callable[[], T]
) -> T:
    """Return `do()`. If it needs approval, ask for it: a person waits, a script (--yes) gets `Refused`."""
    from gridctl.client import approvals

    try:
        return do()
    except Refused as refused:
        if refused.code != "needs-approval":
            raise
        why = refused.text
    request = ApprovalRequest(action=action, subjects=[subject], reason=confirmation.reason)
    approval = approvals.ask(console.controller, request)
    if approval.state == "pending":
        text = f"{why}: ask another operator to run `gridctl approve {approval.id}`"
        if confirmation.yes:
            raise Refused("needs-approval", f"{text}, then repeat this command")
        print_notice(f"{text}. Waiting; Ctrl-C gives up.")
    with approvals.approved(console.controller, approval):
        return do()
