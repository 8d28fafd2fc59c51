"""Fold the journal's records on trust: each node's TPM, the last verdicts, and the open exposures."""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.model.plans import Gate
from gridctl.model.records import (
    BOUND,
    CHANGED,
    FORGOTTEN,
    JUDGED,
    NEXT_SPARE,
    AttestationAudit,
    Audit,
    ExposureRecord,
    FactsRecord,
    RecordData,
    given,
)
from gridctl.model.runs import Run
from gridctl.model.security.attestation import REFUSAL, Attestation, Binding
from gridctl.model.security.exposure import STORED, Exposure


def verdict_record(what: str, verdict: Attestation) -> AttestationAudit:
    """Return the audit record of a verdict."""
    audit = AttestationAudit(what=what, node=verdict.node, state=verdict.state, code=verdict.cause)
    return replace(audit, text=verdict.text, changed_pcrs=verdict.changed_pcrs, sha256=verdict.quote_sha256)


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
            return replace(run, next_run=sequel[0], text=f"{run.text}. Next: {sequel[1]}")
        return replace(run, replanning=run.id in self.confirmations)

    def take(self, audit: Audit) -> None:
        if audit.what == NEXT_SPARE:
            self._sequels[given(audit.run)] = given(audit.id), given(audit.text)
            if audit.id:
                self.failed.setdefault(audit.id, set()).update(self.failed.get(given(audit.run), ()))
        if not isinstance(audit, AttestationAudit):
            return
        if audit.what == BOUND:
            self.bindings[audit.node] = msgspec.convert(audit.binding, Binding)
        elif audit.what == FORGOTTEN:
            self.bindings.pop(audit.node, None)
        elif audit.what == JUDGED and given(audit.code) and audit.run:
            self.failed.setdefault(audit.run, set()).add(audit.node)
        elif audit.what == CHANGED:
            self.verdicts[audit.node] = [given(audit.code), given(audit.reference), given(audit.changed_pcrs)]


class OpenExposures:
    """The exposures that no node has confirmed as over. `facts` is each node's last inventory."""

    def __init__(self, facts: Mapping[str, FactsRecord]) -> None:
        self._facts = facts
        #: Node -> exposure -> its chassis serial then. Another machine of that name cannot confirm it.
        self.by_node: dict[str, dict[Exposure, str]] = {}
        self.departures: dict[tuple[str, str], str] = {}  #: (run, node) -> its boot id then
        self._purged: set[tuple[str, str]] = set()

    def is_purged(self, run: str, node: str) -> bool:
        return (run, node) in self._purged

    def take(self, record: RecordData) -> None:
        for one in msgspec.convert(record.exposes, list[Exposure]) if record.exposes else ():
            facts = self._facts.get(one.node)
            self.by_node.setdefault(one.node, {}).setdefault(one, (facts.serial or "") if facts else "")
            if one.holds == STORED:
                self.departures[one.run, one.node] = given(record.boot_id)
        if isinstance(record, ExposureRecord) and record.state == "closed":
            node = given(record.node)
            gone, held = {entry["holder"] for entry in given(record.gone)}, self.by_node.get(node, {})
            for one in [one for one in held if one.run == record.run and one.holder in gone]:
                del held[one]
                if one.holds == STORED:
                    self._purged.add((one.run, one.node))
            if not held:
                self.by_node.pop(node, None)
