"""The inputs of `finops forecast` and `finops restart`."""

from gridctl.finops.figure import FRACTION
from gridctl.finops.inputs import Input, common, spares

JOB_NODES = Input("job_nodes", "nodes", "Nodes of one job. Default: all.", least=1, most=100_000, whole=True)
CHECKPOINT_INTERVAL_S = Input(
    "checkpoint_interval_s",
    "s",
    "Training time between two checkpoints.",
    3600,
    least=1,
    most=30 * 86400,
    choice=True,
)
CHECKPOINT_STALL_S = Input(
    "checkpoint_stall_s",
    "s",
    "Time that a checkpoint pauses training.",
    (2, 15, 120),
    "judgement",
    most=86400,
)
CHECKPOINTS_KEPT = Input("checkpoints_kept", "", "Stored checkpoints of a job.", 5, most=100_000, whole=True)
EGRESS_SHARE = Input(
    "egress_share",
    FRACTION,
    "Share of checkpoint traffic that is billed: 0 on your own network, 1 if the store is in another cloud.",
    (0.01, 0.04, 0.15),
    "judgement: one checkpoint in 25 leaves the site",
)
RELAUNCH_H = Input(
    "relaunch_h",
    "h",
    "Time from a crash until a restarted job trains again: --restart-h without the repeated steps.",
    (0.15, 0.63, 2),
    "a published 68 minutes, less half an hour of repeated steps",
    most=720,
)
RESTART_LABOUR_USD = Input(
    "restart_labour_usd", "USD", "Labour for one restart.", (50, 200, 1000), "judgement"
)
RESTART_MULTIPLIER = Input(
    "restart_multiplier", "", "Factor on the labour and compute that a restart costs.", 1, least=1, most=100
)
SWAP_SUCCESS = Input(
    "swap_success",
    FRACTION,
    "Share of faults that need no restart while a spare is free; 0 for a fleet without hot-swap.",
    (0.7, 0.9, 0.98),
    "judgement",
)
SWAP_OVERHEAD = Input(
    "swap_overhead",
    FRACTION,
    "Share of training time spent on staying ready for a swap.",
    (0.002, 0.009, 0.02),
    "ByteRobust's bound for a copy at every step; the range is a judgement",
)

MONTHS = Input("months", "months", "Months to forecast.", 12, least=1, most=120, whole=True, choice=True)
RUNS = Input("runs", "", "Simulated futures.", 4000, least=100, most=1_000_000, whole=True, choice=True)
SPELL_DAYS = Input(
    "spell_days",
    "days",
    "Mean length of a good or bad spell of failures.",
    (7, 21, 60),
    "judgement",
    least=1,
    most=3650,
)
REPAIR_USD = Input(
    "repair_usd",
    "USD",
    "Parts and labour for one fault, after warranty.",
    (100, 500, 3000),
    "judgement",
    aliases=("repair", "repair per fault"),
)
CALL_OUT_USD = Input(
    "call_out_usd",
    "USD",
    "Premium for one immediate repair.",
    (200, 800, 3000),
    "judgement",
    aliases=("call out", "callout"),
)
REPAIR_WINDOW_DAYS = Input(
    "repair_window_days", "days", "Time between two visits for deferred repairs.", 7, most=365, choice=True
)
DEFERRED_SHARE = Input("deferred_share", FRACTION, "Share of repairs that wait for a visit.", 0, choice=True)

JOB_DAYS = Input(
    "job_days", "days", "Days that the job holds its nodes.", 90, least=0.01, most=3650, choice=True
)
ADOPTION_USD = Input(
    "adoption_usd", "USD", "One-off cost of adopting hot-swap.", (5000, 20_000, 100_000), "judgement"
)

#: What the time that a job loses rests on.
TIME_INPUTS = (
    common.NODES,
    JOB_NODES,
    common.GPUS_PER_NODE,
    common.SPARES,
    common.FAULT_RATE,
    common.REPAIR_H,
    spares.DOWN_FRACTION,
    spares.CORRELATION,
    spares.IDLED_NODES,
    CHECKPOINT_INTERVAL_S,
    CHECKPOINT_STALL_S,
    RELAUNCH_H,
    common.RECOVERY_S,
    SWAP_SUCCESS,
    SWAP_OVERHEAD,
)
SPARE_PRICES = (
    common.NODE_USD,
    common.AMORTISATION_YEARS,
    common.CARRYING_PER_YEAR,
    common.IDLE_NODE_KW,
    common.USD_PER_KWH,
)
STORAGE_INPUTS = (common.CHECKPOINT_TB, CHECKPOINTS_KEPT, common.STORAGE_USD_PER_TB_MONTH)
_SHARED = (
    *TIME_INPUTS,
    common.RESTART_H,
    common.USD_PER_GPU_H,
    *SPARE_PRICES,
    *STORAGE_INPUTS,
    common.EGRESS_USD_PER_TB,
    EGRESS_SHARE,
    RESTART_LABOUR_USD,
    RESTART_MULTIPLIER,
    spares.CONFIDENCE,
)
FORECAST_INPUTS = (
    *_SHARED,
    REPAIR_USD,
    CALL_OUT_USD,
    REPAIR_WINDOW_DAYS,
    DEFERRED_SHARE,
    SPELL_DAYS,
    common.BUDGET_USD_PER_MONTH,
    MONTHS,
    RUNS,
    common.SEED,
)
RESTART_INPUTS = (*_SHARED, JOB_DAYS, ADOPTION_USD, common.SEED)
