"""What a person must do where no runbook helps: words and a command, with {node}, {job} and {id}."""

from gridctl.assess.decide import LEAVING
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.incident_kinds import KINDS, Advice
from gridctl.model.runs import Incident

READ_FINDINGS: Advice = ("read the findings and decide", "gridctl incident show {id}")
REPLACE_NODE: Advice = (
    "have {node} checked, which was lost, and start {job} again without it",
    "gridctl doctor",
)
_QUARANTINE = "gridctl quarantine add {node}"
_COLLECT = "gridctl collect {id}"

#: By the incident's kind. These say more than the action of a finding, or have no finding.
BY_KIND = {name: kind.advice for name, kind in KINDS.items() if kind.advice}

_GROUPS: dict[str, Advice] = {
    "per_gpu per_node manual_review": READ_FINDINGS,
    "run_ab_test": ("test whether the GPUs of {node} compute correctly", "gridctl prove JOB --node {node}"),
    "collect_stacks": ("collect the stacks, and see where the ranks wait", _COLLECT),
    "collect_stacks_then_restart": ("collect the stacks, then start the job again", _COLLECT),
    "gather_shards_before_evacuation": ("copy the checkpoint's shards off {node}", "gridctl checkpoint list"),
    "fail_verification reject_checkpoint use_previous_checkpoint": (
        "use an earlier checkpoint",
        "gridctl checkpoint list",
    ),
    "fix_config": ("correct the setting that the findings name", "gridctl incident show {id}"),
    "fix_app": ("have the job's owner correct the script; the node is not at fault", ""),
    "restart_app recover_rank": ("start the job again; the node is not at fault", ""),
    "refuse_spare": ("keep spares off {node}", "gridctl cordon {node}"),
    "page_facility": ("call the facility's staff", ""),
    "check_cooling": ("have the cooling of {node} checked", ""),
    "check_power": ("have the power supply of {node} checked", ""),
    "defer_reset_to_window reset_gpu_before_reuse drain_and_reset_gpu evacuate_and_reset_gpu": (
        "reset the GPU of {node}",
        "",
    ),
    "evacuate_and_reboot": ("reboot {node}", ""),
    "rollback_driver": ("install the previous driver on {node}", "gridctl cordon {node}"),
    "drain_then_restart_fabricmanager": ("restart the fabric manager of {node}", "gridctl cordon {node}"),
    "replace_dimm_in_window": ("replace the memory module of {node}", _QUARANTINE),
    "drain_and_check_cable": ("check the cable of {node}", _QUARANTINE),
    "drain_and_reseat evacuate_and_inspect_pcie": ("reseat the card of {node}", _QUARANTINE),
    "drain_and_replace_drive": ("replace the drive of {node}", _QUARANTINE),
    "evacuate_domain_check_switch": ("check the NVLink switch of {node}", _QUARANTINE),
    "drain_and_diagnose isolate_suspect_rank isolate_suspect_peer": (
        "run diagnostics on {node}",
        _QUARANTINE,
    ),
    "drain_and_replace_gpu replace_gpu evacuate_and_replace_gpu": ("replace the GPU of {node}", _QUARANTINE),
    "keep_drained hold_node_out_of_service quarantine": ("keep {node} out of service", _QUARANTINE),
}
#: By the strongest action of the incident's findings: all of `model.actions.ACTIONS` that ask for something.
BY_ACTION = {action: advice for actions, advice in _GROUPS.items() for action in actions.split()}


def move_command(node: str, incident: Incident | None) -> str:
    """Return `gridctl fix` if the incident recommends the move. Otherwise that would move nothing."""
    if incident and incident.state == "open" and incident.choice.get("action") != "watch":
        wanted = incident.choice.get("wanted") or incident.decision.get("decision")
        if wanted in LEAVING or incident.kind == NODE_DRAINED:
            return f"gridctl fix {incident.id}"
    return f"gridctl swap plan {node}"
