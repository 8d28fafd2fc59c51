"""Actions on an incident."""

from shlex import quote
from typing import TYPE_CHECKING, Any

from gridctl.actions.verb import REVERSIBLE, Param, Verb
from gridctl.client import routes
from gridctl.model.display.live import FleetPicture
from gridctl.model.plans import Gate
from gridctl.model.runs import Incident, IncidentAction

if TYPE_CHECKING:
    from gridctl.client.api import Client

VERDICTS = ("true_fault", "false_alarm", "unknown")


def _verb(
    verb: str, key: str, text: str, result: str, *params: Param, state: str = "", **more: Any
) -> Verb[Incident]:
    def call(client: "Client", name: str, gate: Gate, value: str = "") -> Incident:
        return client.request(
            routes.UPDATE_INCIDENT, IncidentAction(who=gate.who, reason=gate.reason, value=value), name, verb
        )

    def unless(picture: FleetPicture, name: str) -> str:
        found = next((row for row in picture.incidents if row.id == name), None)
        return f"{name} is {found.state}" if found and state and found.state != state else ""

    def told(name: str, found: Incident) -> str:
        return f"{name}: {result.format(found)}"

    return Verb(
        verb,
        key,
        "incident",
        text,
        REVERSIBLE,
        f"incident {verb} {{name}}",
        call,
        told,
        unless,
        params,
        **more,
    )


_VERDICT = Param(
    "value", "verdict", "--verdict", choices=VERDICTS, spell=lambda text: quote(text.replace("_", "-"))
)

ACK = _verb(
    "ack", "a", "acknowledge it; nobody else is paged for it", "acknowledged by {0.acked_by}", state="open"
)
ASSIGN = _verb(
    "assign", "s", "assign it to someone", "assigned to {0.assigned_to}", Param("value", "assignee")
)
NOTE = _verb("note", "n", "add a note to its timeline", "noted", reason_label="note", reason_option="")
LINK = _verb("link", "l", "link a ticket, dashboard or document", "linked", Param("value", "https://..."))
CLOSE = _verb("close", "c", "close it with a verdict", "closed, {0.verdict}", _VERDICT)
REOPEN = _verb("reopen", "o", "open it again", "open", state="closed")
MERGE = _verb(
    "merge",
    "m",
    "merge it into another incident",
    "closed, merged into {0.merged_into}",
    Param("value", "target incident", "--into"),
)

VERBS = (ACK, ASSIGN, NOTE, LINK, CLOSE, REOPEN, MERGE)
