"""Fold the journal's records on attestation: which TPM is bound to which node, and the last verdicts."""

from typing import Any

import msgspec

from gridctl.model.plans import Gate
from gridctl.model.runs import Run
from gridctl.model.security.attestation import REFUSAL, Binding

BOUND, FORGOTTEN, CHANGED = "tpm-bound", "tpm-forgotten", "attestation-changed"
#: The verdict for one transfer, and what followed a run's refusal.
JUDGED, NEXT_SPARE = "attestation", "next-spare"


class AttestationRecords:
    """A verdict is kept only to journal its next change. No node is attested on the journal's word."""

    def __init__(self) -> None:
        self.bindings: dict[str, Binding] = {}
        self.verdicts: dict[str, list[Any]] = {}  #: node -> cause, reference, changed PCRs
        self.failed: dict[str, set[str]] = {}  #: run -> the nodes that failed in it or in its earlier tries
        self.confirmations: dict[str, Gate] = {}  #: of this process's runs that may try another spare
        self._sequels: dict[str, tuple[str, str]] = {}  #: run -> the next run, if any, and why

    def with_sequel(self, run: Run) -> Run:
        """Add what followed the refusal of a run's spare."""
        if run.code != REFUSAL:
            return run
        if sequel := self._sequels.get(run.id):
            return msgspec.structs.replace(run, next_run=sequel[0], text=f"{run.text}. Next: {sequel[1]}")
        return msgspec.structs.replace(run, replanning=run.id in self.confirmations)

    def take(self, audit: dict[str, Any]) -> None:
        if (what := audit.get("what")) == BOUND:
            self.bindings[audit["node"]] = msgspec.convert(audit["binding"], Binding)
        elif what == FORGOTTEN:
            self.bindings.pop(audit["node"], None)
        elif what == JUDGED and audit["code"] and audit.get("run"):
            self.failed.setdefault(audit["run"], set()).add(audit["node"])
        elif what == NEXT_SPARE:
            self._sequels[audit["run"]] = audit["id"], audit["text"]
            if audit["id"]:
                self.failed.setdefault(audit["id"], set()).update(self.failed.get(audit["run"], ()))
        elif what == CHANGED:
            self.verdicts[audit["node"]] = [audit["code"], audit["reference"], audit["changed_pcrs"]]
