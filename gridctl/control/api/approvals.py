"""The second person: requests for approval, and the check of the calls that rely on one."""

import time

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec.structs import replace

from gridctl.control.api.routes import ADMISSION, Route, any_segment, caller, json_response, read_body
from gridctl.control.controller import Controller
from gridctl.errors import Refused
from gridctl.model.plans import Gate
from gridctl.model.security.team import (
    APPROVAL_HEADER,
    OPERATOR,
    VIEWER,
    Approval,
    ApprovalRequest,
    Caller,
    TeamStatus,
)
from gridctl.runbook.engine import gates
from gridctl.trust import people

#: From the request to its last use.
VALID_S = 900.0
#: For each person.
OPEN_MAX = 20
_FLEET = "fleet"


class _Subject(msgspec.Struct):
    """The fields in which the bodies of actions name what they act on."""

    scope: str = _FLEET
    target: str = ""
    node: str = ""
    plan: str = ""
    value: str = ""


class Approvals:
    """Approvals live in the journal, so they outlast a restart and are used once."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller

    def routes(self) -> list[Route]:
        """Return the routes to ask, answer and look."""
        item = f"/v1/approval/{any_segment('id')}"
        return [
            Route("GET", "/v1/approvals", VIEWER, self._list),
            Route("GET", item, VIEWER, self._show),
            Route("POST", "/v1/approval", OPERATOR, self._ask),
            Route("POST", item + "/{verb:approve|deny}", OPERATOR, self._answer),
        ]

    def team(self, person: Caller) -> TeamStatus | None:
        """Return what a console shows of the team; None on a single machine."""
        if not person.remote and not people.members(self._controller.fleet.home.trust):
            return None
        if person.tenant:  # approvals guard the fleet, on which they cannot act
            return TeamStatus(caller=person, second_person=False)
        pending = [approval for approval in self._open() if approval.state == "pending"]
        return TeamStatus(caller=person, second_person=self._required(person), pending=pending)

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Refuse a call that needs an approval and has none, or cites one that does not cover it."""
        name, route = request.headers.get(APPROVAL_HEADER, ""), request.match_info
        action = route.get("verb") or request.path.rpartition("/")[2].replace("evidence", "collect")
        if ADMISSION not in request or request.method != "POST" or not (name or action == "thaw"):
            return await handler(request)
        body = await read_body(request, _Subject)
        in_body = {"collect": body.target, "apply": body.plan, "freeze": body.scope, "thaw": body.scope}
        if request.path.startswith("/v1/slurm/"):
            in_body[action] = body.target
        elif request.path.startswith("/v1/quarantine/"):
            action = action.replace("add", "quarantine")
            in_body[action] = body.node
        subject = route.get("id") or route.get("name") or in_body.get(action, "")
        if name:
            request[ADMISSION].second = self._use(name, caller(request), action, subject, body.value)
        elif subject == _FLEET and self._required(caller(request)):
            raise Refused("needs-approval", "a thaw of the whole fleet needs a second person's approval")
        return await handler(request)

    def _required(self, person: Caller) -> bool:
        acting = people.acting(self._controller.fleet.home.trust)
        return len(acting | ({person.name.lower()} if person.may(OPERATOR) else set())) > 1

    def _use(self, name: str, person: Caller, action: str, subject: str, value: str) -> str:
        approval = self._find(name)
        asked = approval.request
        if approval.state != "approved":
            raise Refused("needs-approval", f"{name} is {approval.state}")
        if approval.second not in {
            member.name for member in people.with_owner(self._controller.fleet.home.trust)
        }:
            self._record(
                "void-approval",
                person,
                replace(approval, state="expired"),
                f"{approval.second} has lost access",
            )
            raise Refused(
                "needs-approval", f"{approval.second} approved {name}, but has lost access: ask again"
            )
        left = set(asked.subjects) - set(approval.done)
        if (approval.who, asked.action, asked.value) != (person.name, action, value) or subject not in left:
            raise Refused("needs-approval", f"{name} only allows {approval.who} to {asked.text}, once")
        used = replace(
            approval, done=[*approval.done, subject], state="used" if len(left) == 1 else "approved"
        )
        self._record("use-approval", person, used, subject)
        return approval.second

    async def _list(self, request: web.Request) -> web.StreamResponse:
        return json_response(self._open())

    async def _show(self, request: web.Request) -> web.StreamResponse:
        return json_response(self._find(request.match_info["id"]))

    async def _ask(self, request: web.Request) -> web.StreamResponse:
        person, asked = caller(request), await read_body(request, ApprovalRequest)
        gates.check_confirmed("", Gate(who=person.name, reason=asked.reason, yes=True))
        own = [approval for approval in self._open() if approval.who == person.name]
        for approval in own:
            if replace(approval.request, reason=asked.reason) == asked and not approval.done:
                return json_response(approval)
        if len(own) >= OPEN_MAX:
            raise Refused("not-now", f"you have {OPEN_MAX} open requests: withdraw some with `gridctl deny`")
        approval = Approval(
            id=f"approval-{len(self._controller.fleet.state.approvals) + 1}",
            request=asked,
            who=person.name,
            expires_unix_s=time.time() + VALID_S,
            freeze=self._freeze(asked),
        )
        return json_response(self._record("ask-approval", person, approval, asked.reason))

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        person, verb, gate = caller(request), request.match_info["verb"], await read_body(request, Gate)
        approval = self._find(request.match_info["id"])
        gates.check_confirmed(approval.id, gate)
        if not (approval.state == "pending" if verb == "approve" else approval.is_open):
            raise Refused("not-now", f"{approval.id} is already {approval.state}")
        if verb == "approve" and person.name.lower() == approval.who.lower():
            raise Refused("forbidden", f"{approval.id} is your own request: another operator must approve it")
        state = "approved" if verb == "approve" else "denied"
        answered = replace(approval, state=state, second=person.name, answer=gate.reason)
        reason = gate.reason
        if verb == "approve" and (names := people.inviters(self._controller.fleet.home.trust, person.name)):
            marked = (name + " (who asks)" * (name == approval.who) for name in names)
            reason += f"; {person.name} was invited by {', '.join(marked)}"
        return json_response(self._record(verb, person, answered, reason))

    def _record(self, what: str, person: Caller, approval: Approval, reason: str) -> Approval:
        fleet = self._controller.fleet
        fleet.check_may_act()
        text = f"{approval.id} for {approval.who} to {approval.request.text}: {reason}"
        fleet.state.append(
            "audit",
            {"what": what, "who": person.name, "text": text, "approval": msgspec.to_builtins(approval)},
        )
        return approval

    def _open(self) -> list[Approval]:
        now, known = time.time(), self._controller.fleet.state.approvals
        recent = (self._find(name) for name, data in known.items() if data["expires_unix_s"] > now)
        return [approval for approval in recent if approval.is_open]

    def _find(self, name: str) -> Approval:
        if (data := self._controller.fleet.state.approvals.get(name)) is None:
            raise Refused("unknown-approval", f"unknown request {name[:40]!a}: see `gridctl approvals`")
        found = msgspec.convert(data, Approval)
        lapsed = time.time() > found.expires_unix_s or found.freeze != self._freeze(found.request)
        return replace(found, state="expired") if found.is_open and lapsed else found

    def _freeze(self, asked: ApprovalRequest) -> str:
        """Describe the freeze that a thaw would end, so that its approval does not end a later one."""
        last = self._controller.fleet.state.freezes.get(_FLEET)
        if last is None or (asked.action, asked.subjects) != ("thaw", [_FLEET]):
            return ""
        return f"{last['what']} by {last['who']}: {last['reason']}"
