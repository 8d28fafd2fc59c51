"""The inputs that several models share: the fleet, its failures and its prices."""

from gridctl.assess.costs import priors
from gridctl.finops.figure import FRACTION
from gridctl.finops.inputs import Input
from gridctl.model.display.units import ASSUMED_USD_PER_GPU_H

_KNOWN = priors()
TRACE = "the public InfiniteHBD trace; the range is a judgement"
_PRICE = "judgement for an H100-class node; set your own"

NODES = Input("nodes", "nodes", "Nodes that work, without spares.", least=1, most=100_000, whole=True)
GPUS_PER_NODE = Input("gpus_per_node", "GPUs", "GPUs in a node.", 8, least=1, most=1024, whole=True)
SPARES = Input("spares", "nodes", "Spare nodes.", most=100_000, whole=True)
SEED = Input("seed", "", "Seed of the random numbers.", 0, most=2**53 - 1, whole=True, choice=True)

FAULT_RATE = Input(
    "faults_per_1000_node_days",
    "per 1,000 node-days",
    "Node faults in 1,000 node-days.",
    (_KNOWN.fault.low, _KNOWN.fault.per_1000_node_days, _KNOWN.fault.high),
    "twelve published GPU fleets",
    most=1000,
)
REPAIR_H = Input(
    "repair_h", "h", "Mean time that a failed node is out of service.", (48, 132, 300), TRACE, most=8760
)
RESTART_H = Input(
    "restart_h",
    "h",
    "Time from a crash until a restarted job is back at the same step.",
    (0.33, _KNOWN.recovery.hours, 3),
    "a published median of 68 minutes; the range is a judgement",
    most=720,
)
RECOVERY_S = Input(
    "recovery_s",
    "s",
    "Time that a job stands still for a fault, with hot-swap.",
    (30, 110, 600),
    "judgement from published recoveries without a restart",
    most=30 * 86400,
)

USD_PER_GPU_H = Input(
    "usd_per_gpu_h",
    "USD/GPU-h",
    "What a working GPU-hour costs you.",
    (1.5, ASSUMED_USD_PER_GPU_H, 4),
    _PRICE,
    most=10_000,
    aliases=("gpu hour", "gpu", "price_usd_per_gpu_h"),
)
RESERVED_USD_PER_GPU_H = Input(
    "reserved_usd_per_gpu_h",
    "USD/GPU-h",
    "Price of reserved capacity.",
    (1.8, 2.5, 4),
    _PRICE,
    most=10_000,
    aliases=("reserved", "committed"),
)
ON_DEMAND_USD_PER_GPU_H = Input(
    "on_demand_usd_per_gpu_h",
    "USD/GPU-h",
    "Price of on-demand capacity.",
    (2.5, 4, 8),
    _PRICE,
    most=10_000,
    aliases=("on demand", "ondemand", "pay as you go"),
)
SPOT_USD_PER_GPU_H = Input(
    "spot_usd_per_gpu_h",
    "USD/GPU-h",
    "Price of spot capacity.",
    (1, 1.8, 3),
    _PRICE,
    most=10_000,
    aliases=("spot", "preemptible"),
)
NODE_USD = Input(
    "node_usd",
    "USD/node",
    "Purchase price of a node.",
    (200_000, 280_000, 400_000),
    _PRICE,
    aliases=("node", "server", "spare node", "node purchase"),
)
USD_PER_KWH = Input(
    "usd_per_kwh",
    "USD/kWh",
    "Price of electricity.",
    (0.06, 0.12, 0.25),
    "judgement",
    most=100,
    aliases=("power", "electricity", "energy"),
)
EGRESS_USD_PER_TB = Input(
    "egress_usd_per_tb",
    "USD/TB",
    "Price of checkpoint traffic.",
    (20, 40, 60),
    "default",
    most=100_000,
    aliases=("egress", "transfer", "data transfer"),
)
STORAGE_USD_PER_TB_MONTH = Input(
    "storage_usd_per_tb_month",
    "USD/TB-month",
    "Price of checkpoint storage.",
    (7, 23, 100),
    "judgement",
    most=100_000,
    aliases=("storage", "checkpoint storage", "object storage"),
)
BUDGET_USD_PER_MONTH = Input(
    "budget_usd_per_month",
    "USD/month",
    "Monthly budget for failures.",
    most=1e12,
    choice=True,
    aliases=("budget",),
)

AMORTISATION_YEARS = Input(
    "amortisation_years",
    "years",
    "Years over which a node is written off.",
    (3, 4, 6),
    "judgement",
    least=0.1,
    most=50,
)
CARRYING_PER_YEAR = Input(
    "carrying_per_year",
    FRACTION,
    "Yearly cost of capital, space and support, as a share of a node's price.",
    (0.05, 0.1, 0.2),
    "judgement",
)
NODE_KW = Input("node_kw", "kW", "Power of a working node, with cooling.", (5, 8, 13), _PRICE, most=10_000)
IDLE_NODE_KW = Input(
    "idle_node_kw", "kW", "Power of an idle node, with cooling.", (1, 2, 3), _PRICE, most=10_000
)
CHECKPOINT_TB = Input(
    "checkpoint_tb",
    "TB",
    "Size of one checkpoint of the job.",
    (0.1, 1, 6),
    "70 billion parameters at 14 bytes each",
    most=100_000,
)
