"""The price of a GPU-hour that is assumed if none is set, and its label in output."""

from gridctl.model.display.units import money

ASSUMED_USD_PER_GPU_H = 2.5
AT_ASSUMED = f"at an assumed {money(ASSUMED_USD_PER_GPU_H)}/GPU-h"
ASSUMED = f"{AT_ASSUMED}; set price_usd_per_gpu_h in policy.toml"


def dollars(gpu_h: float, usd: float | None) -> str:
    """Format a cost in a table that says elsewhere whether the price is assumed. `usd` is then None."""
    return money(gpu_h * ASSUMED_USD_PER_GPU_H if usd is None else usd)


def priced(gpu_h: float, usd: float | None) -> str:
    """Format a cost. `usd` is None if no price was set."""
    return dollars(gpu_h, usd) + f" {AT_ASSUMED}" * (usd is None)
