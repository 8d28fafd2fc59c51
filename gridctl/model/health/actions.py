"""The actions that a finding can call for, totally ordered by strength.

For the node, an action includes the weaker ones or makes them unnecessary: a GPU that is replaced needs no
reset. Actions on the application, the site or a checkpoint leave the node unchanged and rank lowest.
"""

#: A job is stalled because a rank's process died: recover the job, without evacuating the node.
RECOVER = "recover_rank"

#: From the mildest to the strongest.
ACTIONS = (
    "none",
    "observe",
    "per_gpu",
    "per_node",
    # investigate, or change something other than the node
    "run_ab_test",
    "collect_stacks",
    "gather_shards_before_evacuation",
    "fail_verification",
    "reject_checkpoint",
    "use_previous_checkpoint",
    "fix_config",
    "fix_app",
    "restart_app",
    "collect_stacks_then_restart",
    RECOVER,
    "refuse_spare",
    "manual_review",
    "page_facility",
    "check_cooling",
    "check_power",
    # deferred; the job keeps running
    "defer_reset_to_window",
    "replace_dimm_in_window",
    "reset_gpu_before_reuse",
    "rollback_driver",
    # the node is drained when its job ends, and returns to service
    "drain_and_check_cable",
    "drain_then_restart_fabricmanager",
    "drain_and_reset_gpu",
    "drain_and_diagnose",
    "drain_and_reseat",
    "drain_and_replace_drive",
    # the node is evacuated now
    "isolate_suspect_rank",
    "isolate_suspect_peer",
    "evacuate_and_reset_gpu",
    "evacuate_and_reboot",
    "evacuate_and_inspect_pcie",
    "evacuate_domain_check_switch",
    # the node stays out until a part is replaced
    "keep_drained",
    "hold_node_out_of_service",
    "drain_and_replace_gpu",
    "replace_gpu",
    "evacuate_and_replace_gpu",
    "quarantine",
)
_STRENGTH = {action: strength for strength, action in enumerate(ACTIONS)}


def strength(action: str) -> int:
    """Return an action's strength. An unknown action ranks as `manual_review`, so a person checks it."""
    return _STRENGTH.get(action, _STRENGTH["manual_review"])


def stronger(first: str, second: str) -> str:
    """Return the stronger of two actions. Ties go to the first by name, whatever the argument order."""
    return max(sorted((first, second)), key=strength)
