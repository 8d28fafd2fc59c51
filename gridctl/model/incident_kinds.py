"""The kinds of incident: each one's title and advice. A route of notify.toml may name any of them.

A kind that only the rules' tables, the ladder or `TICKETS` have needs a row only for a title or for advice.
"""

from typing import NamedTuple

#: What a person must do where no runbook helps: words and a command, with {node}, {job} and {id}.
Advice = tuple[str, str]

CHECK_NODE: Advice = ("check the power, network and agent of {node}, which does not report", "gridctl doctor")
READ_LOG: Advice = ("find the error in the log of {job}, and start the job again", "gridctl logs {job}")

#: The kinds that say of a node only that it is not heard.
OF_SILENCE = frozenset({"peer_unreachable", "missing_data"})


class Kind(NamedTuple):
    """What is known of all incidents of a kind."""

    #: Of a finding's incident. The place takes the position of {}, or else follows after "on".
    title: str = ""
    advice: Advice | None = None  #: None: the action of its strongest finding decides


KINDS = {
    "amd_ras_fatal": Kind("an uncorrectable hardware error"),
    "attestation_failed": Kind(
        advice=("find out what has changed in the boot chain", "gridctl attest status")
    ),
    "auto_disarmed": Kind(
        advice=("review the runs that disarmed `auto`, then arm it again", "gridctl policy rearm")
    ),
    "channel_teardown": Kind("GPU work cancelled by the driver"),
    "collective_timeout": Kind("a collective timed out"),
    "config_mismatch": Kind("a wrong driver or system setting"),
    "congestion": Kind("network congestion"),
    "context_switch_timeout": Kind("a GPU timed out switching tasks"),
    "cpu_thermal": Kind("an overheating CPU"),
    "diagnostic_failed": Kind("a failed hardware test"),
    "disk_full": Kind(
        "the agent's disk is running out of space",
        ("free space on the agent's disk of {node}", "gridctl nodes {node}"),
    ),
    "dram_corrected": Kind("corrected errors in host memory"),
    "driver_unresponsive": Kind("the GPU driver does not respond"),
    "ecc_contained": Kind("a memory error, contained to one process,"),
    "ecc_corrected_rate": Kind("many corrected memory errors"),
    "ecc_dbe": Kind("an uncorrectable memory error"),
    "ecc_storm": Kind("a burst of memory errors"),
    "ecc_uncontained": Kind("a memory error that may have corrupted data"),
    "ecc_uncorrectable_dram": Kind("an uncorrectable memory error"),
    "fabric_registration_failed": Kind("a failure to join the NVLink fabric"),
    "fabricmanager_down": Kind("the fabric manager is down"),
    "gpu_count_mismatch": Kind("the wrong number of GPUs"),
    "gpu_init_failure": Kind("a GPU failed to start"),
    "gpu_lost": Kind("lost contact with {gpu}"),
    "gpu_oom": Kind("no GPU memory left"),
    "gpu_stopped_processing": Kind("{gpu} stopped computing"),
    "gsp_error": Kind("a GPU firmware error"),
    "gsp_timeout": Kind("the GPU firmware does not respond"),
    "host_oom": Kind("a process was killed for lack of memory"),
    "hw_power_brake": Kind("too little power"),
    "ib_port_down": Kind("a network port is down"),
    "job_died": Kind(advice=READ_LOG),
    "job_slow": Kind(
        "slower steps on all ranks",
        ("look at what all ranks of {job} share: storage, network, batch size", "gridctl jobs {job}"),
    ),
    "kill_task_failed": Kind("a process cannot be killed"),
    "link_flap": Kind("a network link went down and up"),
    "loss_spike": Kind("a spike of the loss"),
    "maintenance": Kind(
        advice=("see why the work on {node} stopped, and resume or cancel it", "gridctl maintain list")
    ),
    "manual": Kind(),
    "missing_data": Kind("monitoring data is missing from {}", CHECK_NODE),
    "mmu_fault": Kind("an illegal memory access"),
    "nic_firmware_dead": Kind("a network adapter's firmware failed"),
    "nic_slot_power": Kind("too little power for a network adapter"),
    "no_leader": Kind(),
    "node_failure": Kind("a failure of the host"),
    "not_purged": Kind(advice=("wipe the disks of {node} before it leaves the site", "")),
    "numerical_corruption": Kind("the loss is NaN or infinite"),
    "nvlink_degraded": Kind("a degraded NVLink"),
    "nvlink_error": Kind("an NVLink error"),
    "nvlink_fabric_error": Kind("an error of the NVLink fabric"),
    "nvlink_silent_fallback": Kind("traffic bypasses NVLink"),
    "nvswitch_fatal": Kind("a fatal NVSwitch error"),
    "nvswitch_nonfatal": Kind("a non-fatal NVSwitch error"),
    "pcie_corrected": Kind("corrected PCIe errors"),
    "pcie_downgrade": Kind("a slow or narrow PCIe link"),
    "pcie_uncorrected": Kind("an uncorrectable PCIe error"),
    "peer_unreachable": Kind("{} cannot be reached"),
    "pmu_halt": Kind("the GPU's power controller halted"),
    "power_supply_lost": Kind("a power supply failed"),
    "protection_lost": Kind(advice=("give {job} back the protection that it lacks", "gridctl jobs {job}")),
    "quarantine": Kind(advice=("repair {node}, then have it tested", "gridctl quarantine return {node}")),
    "quarantine_overdue": Kind(
        advice=("repair or replace {node}, then have it tested", "gridctl quarantine return {node}")
    ),
    "rank_died": Kind("a rank died"),
    "rank_silent": Kind("a rank on {} does not answer"),
    "rdma_cqe_errors": Kind("failed RDMA transfers"),
    "recovery_action_pending": Kind("the driver asks for a reset or reboot"),
    "repeated_crashes": Kind("repeated crashes"),
    "row_remap_failure": Kind("bad memory that cannot be remapped"),
    "row_remap_pending": Kind("bad memory awaiting a reset"),
    "script_failed": Kind(advice=READ_LOG),
    "silent_corruption": Kind("wrong results without an error"),
    "silent_hang": Kind("busy GPUs but no steps in {}"),
    "sm_exception": Kind("a GPU program crashed"),
    "steps_differ": Kind(
        "repeated steps gave other losses",
        ("look for state of {job} that no snapshot holds, such as a file or a clock", "gridctl jobs {job}"),
    ),
    "storage_lost": Kind("failing or unreachable storage"),
    "straggler": Kind(
        "slow steps", ("swap {node} to see whether its rank is faster elsewhere", "gridctl nodes {node}")
    ),
    "thermal_throttle": Kind("overheating"),
    "unknown_xid": Kind("an unknown GPU error"),
    "watchdog_stuck": Kind("NCCL's watchdog is stuck"),
}
