"""The configuration, as far as it holds no secrets: the policy, and what is wrong in the files."""

from msgspec.structs import replace

from gridctl.control.hosted.calls import hosted
from gridctl.finops.price import priced_policy
from gridctl.home import Home
from gridctl.model.policy import Policy


@hosted
def policy(home: Home) -> Policy:
    """Return policy.toml, or the defaults. Raises `ConfigError`."""
    found = priced_policy(home)
    if not home.tenant:
        return found
    rollout = found.rollout and replace(found.rollout, canary_jobs=found.rollout.canary_jobs and "(hidden)")
    return replace(found, rollout=rollout, history=replace(found.history, store=""))


@hosted
def problems(home: Home) -> list[str]:
    """Return the errors in the files, then the warnings."""
    from gridctl.backup.status import console_warnings
    from gridctl.control.config_check import config_problems

    if home.tenant:  # they quote the files
        return []
    return [text for texts in config_problems(home) for text in texts] + console_warnings(home)
