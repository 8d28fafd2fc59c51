"""Which nodes have proven their boot."""

from operator import attrgetter

from gridctl.actions.attestation import status
from gridctl.client.api import Client
from gridctl.model.security.attestation import MODES, Attestation, Attestations
from gridctl.tui.data.times import utc
from gridctl.tui.views.operations.base import DetailedList, column

_TONES = {"": "good", "unverified": "blind", "unreachable": "blind"}


class AttestationView(DetailedList):
    """The verdict on each node, those that are not attested first."""

    name, command, kind = "attestation", "gridctl attest status", "tpm"
    neighbours = ("attestation", "doctor")
    none = "No nodes yet: `gridctl enroll NAME` adds one."
    key = attrgetter("node")
    shown = (
        column("node", 14),
        column("state", 13, tone=lambda verdict: _TONES.get(verdict.cause, "bad")),
        column("cause", 13),
        column("why", 30, attrgetter("text"), share=3),
        column(
            "checked", 20, attrgetter("t_unix_s"), text=lambda t_unix_s: utc(t_unix_s) if t_unix_s else "-"
        ),
        column("versions", 12, attrgetter("versions_text"), share=1),
    )

    def fetch(self, client: Client) -> Attestations:
        return status(client)

    def rows_of(self, answer: Attestations) -> list[Attestation]:
        return sorted(answer.nodes, key=attrgetter("attested"))

    def warnings(self, answer: Attestations) -> list[str]:
        return [f"mode {answer.mode}: {MODES[answer.mode]}"] * (answer.mode != "require")
