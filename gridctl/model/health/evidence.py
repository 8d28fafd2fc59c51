"""Evidence collected from a node, as the controller records it."""

import msgspec

from gridagent.wire import EvidenceItem


class EvidenceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/evidence"""

    target: str  #: a node, or an incident
    folder: str  #: absolute path of the folder for the archive
    who: str


class CollectedEvidence(msgspec.Struct, frozen=True, kw_only=True):
    """An archive fetched from a node and verified against the node's description of it."""

    id: str
    node: str
    incident: str
    who: str
    file: str
    bytes: int
    sha256: str
    taken_unix_s: float  #: by the node's clock
    items: list[EvidenceItem] = []

    @property
    def missing_items(self) -> list[EvidenceItem]:
        """Return the items that could not be collected."""
        return [item for item in self.items if not item.sha256]
