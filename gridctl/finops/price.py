"""The site's one price of a GPU-hour."""

import contextlib

from msgspec.structs import replace

from gridctl.config.files import load_policy
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.model.policy import Policy


def priced_policy(home: Home) -> Policy:
    """Return the policy, with the price of finops.toml if that has one. Raises `ConfigError`."""
    policy = load_policy(home)
    if home.finops_file.exists():
        from gridctl.finops.inputs.common import USD_PER_GPU_H
        from gridctl.finops.scenario_file import read_scenario

        # A mistake there must not stop a recovery. `config validate` and `finops` report it.
        with contextlib.suppress(ConfigError):
            if price := read_scenario(home.finops_file).get(USD_PER_GPU_H.name):
                return replace(policy, price_usd_per_gpu_h=price.value)
    return policy
