"""The folder `ha/` of a home, which exists only if its controller is one of several."""

import ipaddress
import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec

from gridctl.common import toml_file
from gridctl.errors import Refused
from gridctl.home import Home


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """ha/ha.toml. It holds no secret, so that errors may quote it."""

    listen: str  #: HOST:PORT at which nodes, people and other controllers' commands reach this controller
    history: str  #: the store that all controllers share
    #: A leader that the database has not heard for this long loses the lock.
    timeout_s: Annotated[float, msgspec.Meta(ge=0.2, le=60)] = 0.5
    #: A leader whose event loop has not turned for this long gives the lock up.
    hung_s: Annotated[float, msgspec.Meta(ge=1, le=60)] = 15.0
    #: A controller that has found no leader for this long, as without its database, notifies people.
    outage_s: Annotated[float, msgspec.Meta(ge=1, le=3600)] = 30.0

    def __post_init__(self) -> None:
        found = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9.-]+):([1-9][0-9]{0,4})", self.listen)
        if not found or int(found[2]) > 65535 or _is_wildcard(found[1]):
            raise ValueError(f"listen must be the HOST:PORT that others connect to, not {self.listen[:80]!a}")

    @property
    def url(self) -> str:
        return f"https://{self.listen}"


def ha_folder(home: Home) -> Path:
    """Return the folder of the settings, the database's URL and the sealing key."""
    return home.config / "ha"


def load_settings(home: Home) -> Settings | None:
    """Return the settings, or None for a single controller. Raises `ConfigError`."""
    path = ha_folder(home) / "ha.toml"
    return toml_file.load(path, Settings) if path.exists() else None


def require_settings(home: Home) -> Settings:
    """Like `load_settings`, but raises `Refused` for a single controller."""
    if (settings := load_settings(home)) is None:
        raise Refused("not-now", "this home has a single controller; `gridctl ha enable` changes that")
    return settings


def _is_wildcard(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host.strip("[]")).is_unspecified
    return False
