"""Load and validate `fleet.toml` and `policy.toml`."""

import re
from collections import Counter
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from gridctl import toml_file
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.model.policy import Policy, XidOverride
from gridctl.model.slurm import SlurmAccess
from gridctl.model.topology import Switch, Zone
from gridctl.rules.overrides import OverrideError, with_caps, with_overrides
from gridctl.rules.tables import DetectPolicy, builtin

T = TypeVar("T")


class FleetNode(msgspec.Struct, frozen=True, kw_only=True):
    """A `[[node]]` of fleet.toml."""

    name: str
    url: str
    rack: str = ""


class _Fleet(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    read_only: bool = False


class Fleet(msgspec.Struct, frozen=True, kw_only=True):
    """fleet.toml"""

    fleet: _Fleet
    node: list[FleetNode] = []
    switch: list[Switch] = []
    zone: list[Zone] = []
    slurm: SlurmAccess | None = None


def load_fleet(home: Home) -> Fleet:
    """Load fleet.toml. Raises `ConfigError`, naming the file and the mistake."""
    fleet = _load(home.fleet_file, Fleet, "run `gridctl init` first")
    names = Counter(node.name for node in fleet.node)
    if duplicates := sorted(name for name in names if names[name] > 1):
        raise ConfigError(f"{home.fleet_file}: duplicate node {', '.join(duplicates)}")
    return fleet


def load_policy(home: Home) -> Policy:
    """Load policy.toml, or return the defaults if there is none. Raises `ConfigError`."""
    path = home.policy_file
    if not path.exists():
        return Policy()
    text, table = _read(path, "")
    overrides = table.pop("xid", {})
    policy = toml_file.convert(path, table, Policy)
    if not isinstance(overrides, dict):
        raise ConfigError(f"{path}{_at(text, 'xid')}: xid must hold tables like [xid.79], not {overrides!r}")
    policy = msgspec.structs.replace(
        policy, xid=dict(_override(path, text, name, entry) for name, entry in overrides.items())
    )
    try:
        detect_policy(policy)
    except OverrideError as error:
        where = _at(text, f"xid.{error.xid}", error.field)
        raise ConfigError(f"{path}{where}: [xid.{error.xid}]: {error}") from None
    return policy


def detect_policy(policy: Policy) -> DetectPolicy:
    """Return the built-in detection tables with the site's Xid overrides and caps applied."""
    return with_caps(with_overrides(builtin(), policy.xid), policy.caps)


def _override(path: Path, text: str, name: str, entry: Any) -> tuple[int, XidOverride]:
    if not (name.isascii() and name.isdecimal() and str(int(name[:9])) == name):
        raise ConfigError(f"{path}{_at(text, f'xid.{name}')}: [xid.{name}]: invalid Xid number {name!r}")
    try:
        return int(name), msgspec.convert(entry, XidOverride)
    except msgspec.ValidationError as error:
        given = entry if isinstance(entry, dict) else {}
        field = next((word for word in re.findall(r"\w+", str(error)) if word in given), "")
        raise ConfigError(f"{path}{_at(text, f'xid.{name}', field)}: [xid.{name}]: {error}") from None


def _at(text: str, table: str, field: str = "") -> str:
    """Return ", line N" for a field of a TOML table, else for its heading; "" if neither is found."""
    inside, heading = "", 0
    for number, line in enumerate(text.splitlines(), 1):
        if match := re.match(r"\s*\[\s*([^\[\]]+?)\s*\]", line):
            inside = re.sub(r"[\s\"']", "", match[1])
            heading = heading or (number if inside == table else 0)
        key = re.sub(r"[\s\"']", "", line.partition("=")[0])
        if "=" in line and f"{inside}.{key}".lstrip(".") in (f"{table}.{field}", table if not field else ""):
            return f", line {number}"
    return f", line {heading}" if heading else ""


def _load(path: Path, kind: type[T], hint: str) -> T:
    return toml_file.convert(path, _read(path, hint)[1], kind)


def _read(path: Path, hint: str) -> tuple[str, dict[str, Any]]:
    try:
        return toml_file.read(path)
    except FileNotFoundError:
        raise ConfigError(f"{path} is missing: {hint}") from None
