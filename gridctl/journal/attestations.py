"""Fold the journal's records on attestation: which TPM is bound to which node, and the last verdicts."""

from typing import Any

import msgspec

from gridctl.model.attestation import Binding

BOUND, FORGOTTEN, CHANGED = "tpm-bound", "tpm-forgotten", "attestation-changed"


class AttestationRecords:
    """A verdict is kept only to journal its next change. No node is attested on the journal's word."""

    def __init__(self) -> None:
        self.bindings: dict[str, Binding] = {}
        self.verdicts: dict[str, list[Any]] = {}  #: node -> cause, reference, changed PCRs

    def take(self, audit: dict[str, Any]) -> None:
        if (what := audit.get("what")) == BOUND:
            self.bindings[audit["node"]] = msgspec.convert(audit["binding"], Binding)
        elif what == FORGOTTEN:
            self.bindings.pop(audit["node"], None)
        elif what == CHANGED:
            self.verdicts[audit["node"]] = [audit["code"], audit["reference"], audit["changed_pcrs"]]
