"""What an hour costs at given rates of swaps and restarts. The closed form and the simulation share it."""

from typing import NamedTuple

from gridctl.assess.rates import HOURS_PER_YEAR
from gridctl.finops.inputs import common, spares, spend
from gridctl.finops.spend.values import Numbers, Values

HOURS_PER_MONTH = HOURS_PER_YEAR / 12
#: The items of a cost, by their JSON key.
LABELS = {
    "waiting": "waiting for nodes",
    "restarts": "restarts",
    "swap_pauses": "swap pauses",
    "checkpoint_stalls": "checkpoint stalls",
    "swap_overhead": "swap overhead",
    "labour": "restart labour",
    "spares": "spares",
    "storage": "checkpoint storage",
    "egress": "checkpoint egress",
    "repairs": "repairs",
}
#: The items that are time lost by jobs.
LOSSES = ("waiting", "restarts", "swap_pauses", "checkpoint_stalls", "swap_overhead")
#: The weekly fault rate of the public InfiniteHBD trace varies by this share of its mean.
_BURST_CV = 0.6
TINY = 1e-100


class Hour(NamedTuple):
    """The cost of one hour."""

    usd: dict[str, Numbers]  #: by item
    lost_gpu_h: Numbers

    @property
    def total_usd(self) -> Numbers:
        return sum(self.usd.values())


def faults_per_h(values: Values, level: Numbers) -> Numbers:
    """Return the fleet's fault rate in a spell in which each node is down with the chance `level`.

    Bursts explain the level up to the published variation. The rest of it is slow repairs.
    """
    import numpy as np

    mean = down_fraction(values)
    level_cv = np.sqrt(values[spares.CORRELATION] * (1 - mean) / (mean + TINY))
    factor = 1 + (level - mean) / (mean + TINY) * _BURST_CV / np.maximum(level_cv, _BURST_CV)
    return factor * values[common.NODES] * values[common.FAULT_RATE] / 24_000


def down_fraction(values: Values) -> Numbers:
    """Return the mean share of nodes that are down. A deferred repair first waits half a window."""
    import numpy as np

    wait_days = values.get(spend.DEFERRED_SHARE, 0) * values.get(spend.REPAIR_WINDOW_DAYS, 0) / 2
    return np.minimum(1.0, values[spares.DOWN_FRACTION] + values[common.FAULT_RATE] / 1000 * wait_days)


def idled_nodes(values: Values) -> Numbers:
    """Return the nodes that stand still for one that is missing: at most its job."""
    import numpy as np

    return np.minimum(values[spares.IDLED_NODES], values[spend.JOB_NODES])


def hour(values: Values, swaps: Numbers, restarts: Numbers, idle_share: Numbers) -> Hour:
    """Price an hour with so many swaps and restarts in the fleet, and a share of it waiting for nodes."""
    import numpy as np

    jobs = values[common.NODES] / values[spend.JOB_NODES]
    period_s = values[spend.CHECKPOINT_INTERVAL_S] + values[spend.CHECKPOINT_STALL_S]
    per_period = restarts / jobs * period_s / 3600 + TINY
    # Daly's exact model: a fault may also strike a relaunch or a repeated step.
    survives = (
        np.exp(-restarts / jobs * values[spend.RELAUNCH_H] - per_period) * per_period / -np.expm1(-per_period)
    )
    # Each cause takes its share of what the earlier ones left, so no hour is lost twice.
    left, lost = 1.0, {}
    for item, share in {
        "waiting": idle_share,
        "restarts": np.maximum(0.0, 1 - survives),
        "swap_pauses": -np.expm1(-swaps / jobs * values[common.RECOVERY_S] / 3600),
        "checkpoint_stalls": values[spend.CHECKPOINT_STALL_S] / period_s,
        "swap_overhead": values[spend.SWAP_OVERHEAD] * (values[spend.SWAP_SUCCESS] > 0),
    }.items():
        lost[item] = left * share
        left = left - lost[item]
    gpus = values[common.NODES] * values[common.GPUS_PER_NODE]
    checkpoints = jobs * (left + lost["swap_overhead"]) * 3600 / values[spend.CHECKPOINT_INTERVAL_S]
    billed_tb = (checkpoints + swaps + restarts) * values[common.CHECKPOINT_TB] * values[spend.EGRESS_SHARE]
    stored_tb = jobs * values[spend.CHECKPOINTS_KEPT] * values[common.CHECKPOINT_TB]
    usd = {item: share * gpus * values[common.USD_PER_GPU_H] for item, share in lost.items()}
    usd |= {
        "restarts": usd["restarts"] * values[spend.RESTART_MULTIPLIER],
        "labour": restarts * values[spend.RESTART_LABOUR_USD] * values[spend.RESTART_MULTIPLIER],
        "spares": values[common.SPARES] * _spare_usd_per_h(values),
        "storage": stored_tb * values[common.STORAGE_USD_PER_TB_MONTH] / HOURS_PER_MONTH,
        "egress": billed_tb * values[common.EGRESS_USD_PER_TB],
    }
    if spend.REPAIR_USD in values:
        premium_usd = values[spend.CALL_OUT_USD] * (1 - values[spend.DEFERRED_SHARE])
        usd["repairs"] = (swaps + restarts) * (values[spend.REPAIR_USD] + premium_usd)
    return Hour(usd, (1 - left) * gpus)


def _spare_usd_per_h(values: Values) -> Numbers:
    per_year = 1 / values[common.AMORTISATION_YEARS] + values[common.CARRYING_PER_YEAR]
    return (
        values[common.NODE_USD] * per_year / HOURS_PER_YEAR
        + values[common.IDLE_NODE_KW] * values[common.USD_PER_KWH]
    )
