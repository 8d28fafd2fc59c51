"""Requests for a second person's approval, and the check of the calls that rely on one.

Approvals live in the journal, so they outlast a restart and are used once.
"""

import time
from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.client import routes
from gridctl.control.api.call import ADMISSION, Call, Handlers, read_body
from gridctl.control.fleet.known import KnownFleet
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.plans import Gate
from gridctl.model.records import Audit
from gridctl.model.security.team import (
    APPROVAL_HEADER,
    OPERATOR,
    Approval,
    ApprovalRequest,
    Caller,
    TeamStatus,
)
from gridctl.runbook.engine import gates
from gridctl.trust import people

#: An approval expires this long after it was requested.
VALID_S = 900.0
#: Open requests for each person.
OPEN_MAX = 20
_FLEET = "fleet"


class _Subject(msgspec.Struct):
    """The fields in which the bodies of actions name what they act on."""

    scope: str = _FLEET
    target: str = ""
    node: str = ""
    plan: str = ""
    value: str = ""


handlers = Handlers()


def team_status(fleet: KnownFleet, person: Caller) -> TeamStatus | None:
    """Return what a console shows of the team; None on a single machine."""
    if not person.remote and not people.members(fleet.home.trust):
        return None
    if person.tenant:  # approvals guard the fleet, on which they cannot act
        return TeamStatus(caller=person, second_person=False)
    pending = [approval for approval in _open(fleet.state) if approval.state == "pending"]
    return TeamStatus(caller=person, second_person=_required(fleet.home, person), pending=pending)


async def check_approval(call: Call[Any]) -> None:
    """Refuse a call that needs an approval and has none, or cites one that does not cover it."""
    name, action = call.request.headers.get(APPROVAL_HEADER, ""), call.route.action or call.verb
    if call.route.method != "POST" or not (name or action == "thaw"):
        return
    body = await read_body(call.request, _Subject)
    subject = call.name or getattr(body, call.route.subject, "")
    if name:
        call.request[ADMISSION].second = _use(call.fleet, name, call.caller, action, subject, body.value)
    elif subject == _FLEET and _required(call.fleet.home, call.caller):
        raise Refused("needs-approval", "a thaw of the whole fleet needs a second person's approval")


def _required(home: Home, person: Caller) -> bool:
    acting = people.acting(home.trust)
    return len(acting | ({person.name.lower()} if person.may(OPERATOR) else set())) > 1


def _use(fleet: KnownFleet, name: str, person: Caller, action: str, subject: str, value: str) -> str:
    approval = _find(fleet.state, name)
    asked = approval.request
    if approval.state != "approved":
        raise Refused("needs-approval", f"{name} is {approval.state}")
    if approval.second not in {member.name for member in people.with_owner(fleet.home.trust)}:
        expired = replace(approval, state="expired")
        _record(fleet, "void-approval", person, expired, f"{approval.second} has lost access")
        raise Refused("needs-approval", f"{approval.second} approved {name}, but has lost access: ask again")
    left = set(asked.subjects) - set(approval.done)
    if (approval.who, asked.action, asked.value) != (person.name, action, value) or subject not in left:
        raise Refused("needs-approval", f"{name} only allows {approval.who} to {asked.text}, once")
    used = replace(approval, done=[*approval.done, subject], state="used" if len(left) == 1 else "approved")
    _record(fleet, "use-approval", person, used, subject)
    return approval.second


@handlers.add(routes.APPROVALS)
async def _list(call: Call[None]) -> list[Approval]:
    return _open(call.fleet.state)


@handlers.add(routes.APPROVAL)
async def _show(call: Call[None]) -> Approval:
    return _find(call.fleet.state, call.name)


@handlers.add(routes.ASK_APPROVAL)
async def _ask(call: Call[ApprovalRequest]) -> Approval:
    person, asked = call.caller, await call.body()
    gates.check_confirmed("", Gate(who=person.name, reason=asked.reason, yes=True))
    own = [approval for approval in _open(call.fleet.state) if approval.who == person.name]
    for approval in own:
        if replace(approval.request, reason=asked.reason) == asked and not approval.done:
            return approval
    if len(own) >= OPEN_MAX:
        raise Refused("not-now", f"you have {OPEN_MAX} open requests: withdraw some with `gridctl deny`")
    approval = Approval(
        id=f"approval-{len(call.fleet.state.approvals) + 1}",
        request=asked,
        who=person.name,
        expires_unix_s=time.time() + VALID_S,
        freeze=_freeze(call.fleet.state, asked),
    )
    return _record(call.fleet, "ask-approval", person, approval, asked.reason)


@handlers.add(routes.ANSWER_APPROVAL)
async def _answer(call: Call[Gate]) -> Approval:
    person, verb, gate = call.caller, call.verb, await call.body()
    approval = _find(call.fleet.state, call.name)
    gates.check_confirmed(approval.id, gate)
    if not (approval.state == "pending" if verb == "approve" else approval.is_open):
        raise Refused("not-now", f"{approval.id} is already {approval.state}")
    if verb == "approve" and person.name.lower() == approval.who.lower():
        raise Refused("forbidden", f"{approval.id} is your own request: another operator must approve it")
    state = "approved" if verb == "approve" else "denied"
    answered = replace(approval, state=state, second=person.name, answer=gate.reason)
    reason = gate.reason
    if verb == "approve" and (names := people.inviters(call.fleet.home.trust, person.name)):
        marked = (name + (" (who asks)" if name == approval.who else "") for name in names)
        reason += f"; {person.name} was invited by {', '.join(marked)}"
    return _record(call.fleet, verb, person, answered, reason)


def _record(fleet: KnownFleet, what: str, person: Caller, approval: Approval, reason: str) -> Approval:
    fleet.checks.may_act()
    text = f"{approval.id} for {approval.who} to {approval.request.text}: {reason}"
    fleet.state.write(Audit(what=what, who=person.name, text=text, approval=msgspec.to_builtins(approval)))
    return approval


def _open(state: JournalState) -> list[Approval]:
    now, known = time.time(), state.approvals
    recent = (_find(state, name) for name, data in known.items() if data["expires_unix_s"] > now)
    return [approval for approval in recent if approval.is_open]


def _find(state: JournalState, name: str) -> Approval:
    if (data := state.approvals.get(name)) is None:
        raise Refused("unknown-approval", f"unknown request {name[:40]!a}: see `gridctl approvals`")
    found = msgspec.convert(data, Approval)
    lapsed = time.time() > found.expires_unix_s or found.freeze != _freeze(state, found.request)
    return replace(found, state="expired") if found.is_open and lapsed else found


def _freeze(state: JournalState, asked: ApprovalRequest) -> str:
    """Describe the freeze that a thaw would end, so that its approval does not end a later one."""
    last = state.freezes.get(_FLEET)
    if last is None or (asked.action, asked.subjects) != ("thaw", [_FLEET]):
        return ""
    return f"{last.what} by {last.who}: {last.reason}"
