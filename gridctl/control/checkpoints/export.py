"""Release a checkpoint's keys to an operator's `gridctl checkpoint export`, and relay its encrypted files."""

import re

from gridagent.wire import CHECKPOINT_TIERS
from gridctl.assess.checkpoints import to_export
from gridctl.control.checkpoints.key_audit import audited_release
from gridctl.control.fleet.checkpoint_catalog import catalog_of
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.model.records import Audit
from gridctl.model.recovery.checkpoints import Checkpoint, CheckpointRequest, ExportGrant
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.runbook.engine import gates
from gridctl.trust.escrow import grant_export

#: JOB/SERIES/NODE/KEY/FILE, and nothing that could name another route of the agent.
_PATH = re.compile(r"((?!\.)[\w.:-]+/){4}[0-9][\w.-]+", re.ASCII)


async def export(fleet: FleetState, request: CheckpointRequest) -> Checkpoint | ExportGrant:
    """Return the checkpoint that is meant or, with a confirmation, its keys. Raises `Refused`."""
    await fleet.survey(set())
    checkpoint = to_export(await catalog_of(fleet, request.name), request.name, force=request.force)
    if (gate := request.gate) is None:
        return checkpoint
    fleet.check_may_act()
    fleet.check_config_and_journal()
    gates.check_confirmed(checkpoint.job, gate)
    purpose = f"(tenant {checkpoint.tenant}), for {request.other}: {gate.reason}"
    with audited_release(fleet.state, checkpoint, gate, Audit(what="checkpoint-export"), purpose):
        if fleet.policy.attestation_mode == "require":
            raise Refused(
                "not-attested",
                'policy.toml requires attestation (mode = "require" or require_attestation), so no key'
                " goes to a person",
            )
        return grant_export(fleet.home.trust, checkpoint, request.offer, fleet.urls, gate.who)


async def relay_file(fleet: FleetState, request: CheckpointRequest) -> bytes:
    """Return a node's file, still encrypted. Raises `Refused`."""
    node = fleet.nodes.get(request.other)
    if node is None or request.tier not in CHECKPOINT_TIERS or not _PATH.fullmatch(request.name):
        raise Refused("bad-request", "name a node, a tier and the path of a checkpoint's file")
    try:
        return await fleet.agents.checkpoint_file(node.url, request.tier, request.name)
    except AgentUnreachable as error:
        raise Refused("node-unreachable", str(error)) from None
    except AgentRefused as error:
        if error.code == "forbidden":
            text = f"{error.text}; upgrade the agent, or export with --backup and --from"
            raise Refused("version-skew", text) from None
        raise Refused("unknown-checkpoint" if error.code == "not-found" else error.code, error.text) from None
