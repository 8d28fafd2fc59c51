"""The inputs of `finops spares`."""

from gridctl.finops.figure import FRACTION
from gridctl.finops.inputs import Input, common

CONFIDENCE = Input(
    "confidence",
    FRACTION,
    "Share of the time in which every failed node must have a spare.",
    0.99,
    least=0.01,
    most=0.999999,
    choice=True,
)
DOWN_FRACTION = Input(
    "down_fraction",
    FRACTION,
    "Mean share of nodes that are out of service.",
    (0.007, 0.0231, 0.06),
    common.TRACE,
)
CORRELATION = Input(
    "correlation",
    "",
    "Correlation between two nodes being down (rho); 0 makes failures independent.",
    (0.005, 0.012, 0.025),
    common.TRACE,
    most=0.99,
)
IDLED_NODES = Input(
    "idled_nodes",
    "nodes",
    "Nodes whose work is lost while one is missing: 1 if the job shrinks, the job's nodes if it waits.",
    (1, 8, 32),
    "judgement: one replica of a large model",
    least=1,
    most=100_000,
)
REHYDRATION_H = Input(
    "rehydration_h",
    "h",
    "Time until a rented node has the job's image and state.",
    (0.15, 0.5, 2),
    "judgement",
    most=720,
)
ON_DEMAND_AVAILABLE = Input(
    "on_demand_available", FRACTION, "Chance of getting an on-demand node.", (0.6, 0.9, 0.99), "judgement"
)
SPOT_AVAILABLE = Input(
    "spot_available", FRACTION, "Chance of getting a spot node.", (0.3, 0.6, 0.9), "judgement"
)
SPOT_PREEMPTIONS_PER_DAY = Input(
    "spot_preemptions_per_day",
    "per day",
    "Preemptions of a spot node in a day of use.",
    (0.2, 1, 4),
    "judgement",
    most=1000,
)

#: What the number of nodes that are down rests on, then what the cost of own spares does.
DOWN_INPUTS = (common.NODES, DOWN_FRACTION, CORRELATION)
OWN_INPUTS = (
    *DOWN_INPUTS,
    common.GPUS_PER_NODE,
    IDLED_NODES,
    common.USD_PER_GPU_H,
    common.NODE_USD,
    common.AMORTISATION_YEARS,
    common.CARRYING_PER_YEAR,
    common.IDLE_NODE_KW,
    common.USD_PER_KWH,
)
_MOVE = (common.REPAIR_H, REHYDRATION_H, common.CHECKPOINT_TB, common.EGRESS_USD_PER_TB)
RESERVED_INPUTS = (*_MOVE, common.RESERVED_USD_PER_GPU_H)
ON_DEMAND_INPUTS = (*_MOVE, common.ON_DEMAND_USD_PER_GPU_H, ON_DEMAND_AVAILABLE)
SPOT_INPUTS = (*_MOVE, common.SPOT_USD_PER_GPU_H, SPOT_AVAILABLE, SPOT_PREEMPTIONS_PER_DAY, common.RECOVERY_S)
COST_INPUTS = tuple(dict.fromkeys((*OWN_INPUTS, *RESERVED_INPUTS, *ON_DEMAND_INPUTS, *SPOT_INPUTS)))
INPUTS = tuple(
    dict.fromkeys((common.NODES, CONFIDENCE, common.SPARES, *COST_INPUTS, common.FAULT_RATE, common.SEED))
)
