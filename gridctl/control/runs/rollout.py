"""Journal the rollout's settings, disarm `auto` when a criterion trips, and re-arm it for a person."""

from msgspec.structs import asdict, replace

from gridctl.assess.rollout import in_share
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.actions import REASON_BYTES_MAX
from gridctl.errors import Refused
from gridctl.journal.state import POLICY, close_incident, open_incident
from gridctl.model.cluster.hostlist import compress
from gridctl.model.plans import PROPOSER, Gate
from gridctl.model.records import Audit, RolloutAudit
from gridctl.model.recovery.rollout import AUTO_DISARMED, RolloutStatus
from gridctl.runbook.engine.gates import check_confirmed


def rollout_status(fleet: KnownFleet) -> RolloutStatus:
    """Return the status of this controller's rollout."""
    status = fleet.state.rollout.status(fleet.policy)
    if error := fleet.files.config_error:
        # The policy in force is no longer the file's, so its reasons would mislead.
        status = replace(status, config_error=error)
        if status.state != "disarmed":
            return replace(status, state="off", why=f"nothing starts until this is fixed: {error}")
    if status.state == "armed" and fleet.read_only:
        return replace(status, state="off", why=f"this controller cannot make changes: {fleet.read_only}")
    return status


def status_with_nodes(fleet: KnownFleet) -> RolloutStatus:
    """Return the status under the files as they are now, with the nodes of the share."""
    fleet.refresh()
    status, rollout = rollout_status(fleet), fleet.policy.rollout
    if rollout is None or rollout.stage != "share":
        return status
    return replace(status, nodes=compress({node for node in fleet.nodes if in_share(node, rollout.share)}))


def journal_rollout(fleet: KnownFleet) -> None:
    """Write the records that are due, also those that a crash has left out. Raises `Refused`."""
    if fleet.read_only:
        return
    state, rollout = fleet.state, fleet.policy.rollout
    records, status = state.rollout, rollout_status(fleet)
    settings = ", ".join(f"{key} = {value!r}" for key, value in asdict(rollout).items()) if rollout else ""
    if settings != records.settings:
        text = settings or "[rollout] was removed from policy.toml"
        state.write(RolloutAudit(what="rollout", who=POLICY, stage=status.stage, text=text))
    if status.state != "disarmed":
        return
    if not records.incident:
        name = fleet.state.new_id("i")
        state.write(Audit(what="disarm", who=POLICY, incident=name, text=status.why))
    if state.incidents.get(records.incident) is None:
        title = records.why_not_armed(fleet.policy, "", ())
        open_incident(state, records.incident, AUTO_DISARMED, "", "", title)


def rearm(fleet: KnownFleet, gate: Gate) -> RolloutStatus:
    """End a disarming, close its incident and count from zero. Raises `Refused` or `ConfigError`."""
    fleet.refresh()
    fleet.checks.may_act()
    fleet.checks.config_and_journal()
    check_confirmed("fleet", gate)
    if gate.who.strip() in ("", POLICY, PROPOSER):
        raise Refused("bad-request", "only a person re-arms `auto`: the operator's name is required")
    if len(gate.reason.encode()) > REASON_BYTES_MAX:
        raise Refused("bad-request", f"the reason exceeds the journal's limit of {REASON_BYTES_MAX} bytes")
    journal_rollout(fleet)
    if not (incident := fleet.state.rollout.incident):
        raise Refused("not-now", "`auto` has not disarmed itself: see `gridctl policy status`")
    # In this order, a crash in between leaves it disarmed.
    close_incident(fleet.state, incident, f"{gate.who} re-arms `auto`")
    text = f"{gate.who} re-armed `auto`: {gate.reason}"
    fleet.state.write(Audit(what="rearm", incident=incident, who=gate.who, reason=gate.reason, text=text))
    return status_with_nodes(fleet)
