"""Collect a node's evidence: request, fetch and verify it, and journal who took it, when, and its digest."""

import asyncio
import errno
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.wire import Evidence, OpRequest, OpStatus
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.model.health.evidence import CollectedEvidence, EvidenceRequest
from gridctl.model.records import EvidenceAudit
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.ports.archive import ArchiveFile, ArchiveMismatch

#: Timeout for collecting on the node; vendor tools are slow.
DEADLINE_S = 300.0


async def collect(fleet: FleetState, evidence_request: EvidenceRequest) -> CollectedEvidence:
    """Collect evidence. An incident's is collected once; later calls fetch the same archive again.

    Raises `Refused`, e.g. for an unreachable node, which is not retried later.
    """
    if why := fleet.read_only:
        raise Refused("read-only", f"this controller cannot collect evidence: {why}")
    incident = fleet.state.incidents.get(evidence_request.target)
    node = incident.node if incident else evidence_request.target
    if node not in fleet.files.urls:
        what = f"{evidence_request.target} is on {node!a}, which is" if incident else f"{node!a} is"
        raise Refused("unknown-node", f"{what} not a node of this fleet; `gridctl nodes` lists them")
    about = incident or fleet.state.incidents.open_on(node)
    known = [found["id"] for found in incident.evidence if found["node"] == node] if incident else []
    for name in (*known[-1:], fleet.state.new_id("ev", 6)):
        try:
            return await _collect_once(fleet, evidence_request, node, name, about.id if about else "")
        except Refused as refused:
            if refused.code != "evidence-failed" or name not in known:
                raise
    raise AssertionError("unreachable")


async def _collect_once(
    fleet: FleetState, evidence_request: EvidenceRequest, node: str, name: str, incident: str
) -> CollectedEvidence:
    """Run one collection, journaling it before and after. Raises `Refused`."""
    who = evidence_request.who
    record = EvidenceAudit(what="evidence", incident=incident, node=node, id=name, who=who, state="asked")
    text = f"{who} requested evidence from {node}"
    fleet.state.write(replace(record, text=text))
    file = Path(evidence_request.folder) / f"{node}-{name}.tar.gz"
    try:
        evidence = await _request_evidence(fleet, node, name, incident, who)
        await _fetch(fleet, node, evidence, file)
    except Refused as refused:
        text = f"no evidence from {node}: {refused.text}"
        fleet.state.write(replace(record, state="failed", code=refused.code, text=text))
        raise
    collected = CollectedEvidence(
        id=name,
        node=node,
        incident=incident,
        who=who,
        file=str(file),
        bytes=evidence.bytes,
        sha256=evidence.sha256,
        taken_unix_s=evidence.t_unix_s,
        items=evidence.items,
    )
    facts = {name: getattr(collected, name) for name in ("file", "bytes", "sha256", "taken_unix_s")}
    text = f"{who} collected evidence from {node}: {file}, SHA-256 {evidence.sha256}"
    fleet.state.write(replace(record, **facts, state="collected", text=text))
    return collected


async def _request_evidence(fleet: FleetState, node: str, name: str, incident: str, who: str) -> Evidence:
    """Have the node collect evidence and return its description. Raises `Refused`."""
    polled = (await fleet.poll.poll_now({node}))[node]
    if not polled.reachable:
        raise Refused(
            "node-unreachable",
            f"{node} does not answer ({polled.error}): nothing was collected, and there is no automatic"
            f" retry; run `gridctl collect {node}` once it answers",
        )
    request = OpRequest(
        id=name,
        run=name,
        fence=0,
        holder="",
        who=who,
        kind="evidence.collect",
        args={"incident": incident},
        deadline_s=DEADLINE_S,
    )
    try:
        return _parse_evidence(node, await fleet.agents.operate(fleet.files.urls[node], request))
    except AgentRefused as error:
        raise Refused(error.code, f"{node}: {error.text}") from error
    except AgentUnreachable as error:
        text = f"{error}: the evidence may still have been collected; repeat the command to retry"
        raise Refused("outcome-unknown", text) from error


def _parse_evidence(node: str, status: OpStatus) -> Evidence:
    if status.state != "done":
        raise Refused("evidence-failed", f"{node} could not collect evidence: {status.error or status.state}")
    try:
        return msgspec.convert(status.value, Evidence)
    except msgspec.ValidationError as error:
        raise Refused(
            "version-skew", f"{node} sent an invalid description of its evidence: {error}"
        ) from None


async def _fetch(fleet: FleetState, node: str, declared: Evidence, file: Path) -> None:
    """Download the archive to `file`. Raises `Refused` and leaves no file on failure."""
    try:
        archive = ArchiveFile(file, declared)
        try:
            while part := await fleet.agents.evidence(fleet.files.urls[node], declared.id, archive.size):
                await asyncio.to_thread(archive.write, part)
            await asyncio.to_thread(archive.commit)
        finally:
            archive.discard()
    except ArchiveMismatch as error:
        text = f"the evidence from {node} failed verification: {error}. It was discarded; try again"
        raise Refused("evidence-failed", text) from None
    except AgentRefused as error:
        raise Refused("evidence-failed", f"{node} refused to send its evidence: {error.text}") from error
    except AgentUnreachable as error:
        text = (
            f"cannot fetch the evidence from {node}: {error}; repeat the command for the incident to resume"
        )
        raise Refused("outcome-unknown", text) from error
    except OSError as error:
        code = "disk-full" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "bad-request"
        text = f"{file} cannot be written ({error.strerror}): choose another --out; {node} keeps its archive"
        raise Refused(code, text) from error
