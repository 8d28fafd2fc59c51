"""Load and validate `fleet.toml`, `policy.toml` and `tenants.toml`."""

import secrets
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from gridagent.common.toml_file import Document, did_you_mean, nearest
from gridctl.common import toml_file
from gridctl.config.ha_settings import load_settings
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.model.cluster import hostlist
from gridctl.model.cluster.kubernetes import KubernetesAccess
from gridctl.model.cluster.slurm import SlurmAccess
from gridctl.model.cluster.topology import Switch, Zone
from gridctl.model.policy import Policy
from gridctl.model.security.tenants import Tenant, Tenants, conflicts
from gridctl.rules.overrides import OverrideError, with_caps, with_overrides
from gridctl.rules.tables import DetectPolicy, builtin

_NO = (False, "", "false", "no", "off", "0")


class FleetNode(msgspec.Struct, frozen=True, kw_only=True):
    """A `[[node]]` of fleet.toml."""

    name: str  #: as in the node's agent.toml and certificate
    url: str  #: its agent's https://HOST:PORT
    rack: str = ""  #: for tenants, and until its agent reports one


class _Fleet(msgspec.Struct, frozen=True, kw_only=True):
    name: str  #: the fleet's name
    read_only: bool = False  #: change nothing, and notify nobody


class Fleet(msgspec.Struct, frozen=True, kw_only=True):
    """fleet.toml"""

    fleet: _Fleet  #: the fleet as a whole
    node: list[FleetNode] = []
    switch: list[Switch] = []
    zone: list[Zone] = []
    slurm: SlurmAccess | None = None
    kubernetes: KubernetesAccess | None = None


class TenantsFile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """tenants.toml"""

    tenant: list[Tenant] = []


#: A key in the wrong file -> where it belongs.
PLACES = {
    **dict.fromkeys(Policy.__struct_fields__, "in policy.toml"),
    **dict.fromkeys(Fleet.__struct_fields__, "in fleet.toml"),
    **dict.fromkeys(("receiver", "route", "owner"), "in notify.toml"),
    **dict.fromkeys(("sources", "gpus", "cooling_zone", "nvlink_domain"), "in the node's agent.toml"),
    "tenant": "in tenants.toml",
    "read_only": "under [fleet] in fleet.toml",
}


def load_fleet(home: Home) -> Fleet:
    """Load fleet.toml. Raises `ConfigError`, naming the file and the mistake."""
    return _fleet(_fleet_document(home))[0]


def check_fleet(home: Home) -> tuple[Fleet, list[str]]:
    """Return fleet.toml and the warnings about it. Raises `ConfigError`."""
    file = _fleet_document(home)
    fleet, warnings = _fleet(file)
    return fleet, [*warnings, *_node_warnings(file, fleet), *_switch_warnings(file, fleet)]


def load_policy(home: Home) -> Policy:
    """Load policy.toml, or return the defaults if there is none. Raises `ConfigError`."""
    policy = check_policy(home)[0]
    if shared := load_settings(home):
        history = msgspec.structs.replace(policy.history, store=shared.history)
        return msgspec.structs.replace(policy, history=history)
    return policy


def check_policy(home: Home) -> tuple[Policy, list[str]]:
    """Return policy.toml and the warnings about it. Raises `ConfigError`."""
    default = Policy(auto="unattended") if home.job else Policy()  # launching the job has armed it
    try:
        file = toml_file.document(home.policy_file)
    except FileNotFoundError:
        return default, []
    overrides = file.table.get("xid", {})
    if not isinstance(overrides, dict):
        raise ConfigError(f"{file.where('xid')}: xid must hold tables like [xid.79]")
    for name in overrides:
        if not (name.isascii() and name.isdecimal() and str(int(name[:9])) == name):
            raise ConfigError(f"{file.where('xid', name)}: invalid Xid number {name[:60]!a}; use [xid.79]")
    policy, warnings = toml_file.checked(file, Policy, PLACES)
    if "auto" not in file.table:
        policy = msgspec.structs.replace(policy, auto=default.auto)
    try:
        detect_policy(policy)
    except OverrideError as error:
        where = file.where("xid", str(error.xid), error.field)
        raise ConfigError(f"{where}: [xid.{error.xid}]: {error}") from None
    return policy, [*warnings, *_rollout_warnings(file, policy)]


def _rollout_warnings(file: Document, policy: Policy) -> Iterator[str]:
    if (rollout := policy.rollout) is None:
        return
    if "auto" not in file.table and not policy.auto:
        yield f"{file.where('rollout')}: [rollout] arms nothing without auto = true at the top of the file"
    for key in ("failed_swaps_max", "long_pauses_max", "bad_losses_max"):
        if getattr(rollout, key) >= rollout.window_swaps:
            where = file.where("rollout", key)
            yield f"{where}: {key} can never trip: it is not below window_swaps, {rollout.window_swaps}"


def load_tenants(home: Home) -> Tenants:
    """Load tenants.toml, if there is one. Raises `ConfigError`."""
    return check_tenants(home)[0]


def check_tenants(home: Home, fleet: Fleet | None = None) -> tuple[Tenants, list[str]]:
    """Return tenants.toml and the warnings about it. Raises `ConfigError`."""
    try:
        file = toml_file.document(home.tenants_file)
    except FileNotFoundError:
        return Tenants(), []
    found, warnings = toml_file.checked(file, TenantsFile, PLACES)
    for at, key, text in conflicts(found.tenant):
        raise ConfigError(f"{file.where('tenant', at, key)}: {text}")
    for at, tenant in enumerate(found.tenant):
        for key, text in tenant_warnings(tenant, fleet) if fleet else ():
            warnings = [*warnings, f"{file.where('tenant', at, key)}: {text}"]
    return Tenants(found.tenant), warnings


def tenant_warnings(tenant: Tenant, fleet: Fleet) -> Iterator[tuple[str, str]]:
    """Yield the key and a text for whatever a tenant lists in vain."""
    what, racks = f"tenant {tenant.name}", {node.rack for node in fleet.node}
    if unknown := set(tenant.members("nodes")) - {node.name for node in fleet.node}:
        yield "nodes", f"{what} has unknown nodes: {_some(unknown)}"
    if "" not in racks and (unknown := set(tenant.racks) - racks):
        yield "racks", f"{what} has unknown racks: {_some(unknown)}"
    if tenant.accounts and fleet.slurm is None:
        yield "accounts", f"the accounts of {what} cannot be checked: add [slurm] to fleet.toml"
    if tenant.namespaces and fleet.kubernetes is None:
        yield "namespaces", f"the namespaces of {what} cannot be checked: add [kubernetes] to fleet.toml"
    watched = fleet.kubernetes.namespaces if fleet.kubernetes else []
    if watched and (unknown := set(tenant.namespaces) - set(watched)):
        yield "namespaces", f"{what} has namespaces that [kubernetes] in fleet.toml lacks: {_some(unknown)}"


def holder_name(home: Home, token_hex: Callable[[int], str] = secrets.token_hex) -> str:
    """Return the home's lease holder name. It persists, so a new controller takes over from a killed one."""
    try:
        if name := home.holder_file.read_text(encoding="utf-8").strip():
            return name
    except FileNotFoundError:
        pass
    name = f"{socket.gethostname()}-{token_hex(4)}"
    home.holder_file.write_text(f"{name}\n", encoding="utf-8")
    return name


def detect_policy(policy: Policy) -> DetectPolicy:
    """Return the built-in detection tables with the site's Xid overrides and caps applied."""
    return with_caps(with_overrides(builtin(), policy.xid), policy.caps)


def _fleet_document(home: Home) -> Document:
    try:
        return toml_file.document(home.fleet_file)
    except FileNotFoundError:
        raise ConfigError(
            f"{home.fleet_file} is missing: run `gridctl init` first, or join a team's controller with"
            " `gridctl context add`. For a job of `gridctl launch`, go to its directory, on its master node"
        ) from None


def _fleet(file: Document) -> tuple[Fleet, list[str]]:
    fleet, warnings = toml_file.checked(file, Fleet, PLACES)
    names = Counter(node.name for node in fleet.node)
    if again := [at for at, node in enumerate(fleet.node) if names[node.name] > 1]:
        duplicates = _some({fleet.node[at].name for at in again})
        raise ConfigError(f"{file.where('node', again[-1], 'name')}: duplicate node {duplicates}")
    total = 0
    for at, switch in enumerate(fleet.switch):
        if (total := total + hostlist.count(switch.nodes)) > hostlist.NAMES_MAX:
            where = file.where("switch", at, "nodes")
            raise ConfigError(f"{where}: all switches together may have at most {hostlist.NAMES_MAX} nodes")
    # Whoever wrote it believes that nothing will be changed, so a slip must not let gridctl act.
    if warnings and not fleet.fleet.read_only and (keys := next(_read_only_keys(file.table, ()), None)):
        fleet = msgspec.structs.replace(fleet, fleet=_Fleet(name=fleet.fleet.name, read_only=True))
        where = file.where(*keys)
        warnings = [
            f"{where}: {keys[-1][:60]!a} is taken as read_only = true under [fleet], so gridctl changes"
            " nothing and notifies nobody; write it that way, or remove it",
            *(text for text in warnings if not text.startswith(f"{where}: ")),
        ]
    return fleet, warnings


def _read_only_keys(value: Any, keys: tuple[Any, ...]) -> Iterator[tuple[Any, ...]]:
    """Yield where anything that resembles `read_only` is switched on."""
    if isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            if key not in FleetNode.__struct_fields__:
                yield from _read_only_keys(inner, (*keys, key))
    elif isinstance(keys[-1], str) and (value.lower() if isinstance(value, str) else value) not in _NO:
        word = str(value) if keys[-1] == "mode" else keys[-1]
        if nearest(word, ["read_only"], 0.8):
            yield keys


def _node_warnings(file: Document, fleet: Fleet) -> Iterator[str]:
    first_at: dict[str, str] = {}
    for at, node in enumerate(fleet.node):
        what = f"node {node.name[:60]!a}"
        if not node.name or any(mark in node.name for mark in "[, "):
            yield f"{file.where('node', at, 'name')}: {what} is not one name; write a [[node]] for each node"
        if not node.url.lower().startswith("https://"):
            yield f"{file.where('node', at, 'url')}: {what} is unreachable: its url must be https://HOST:PORT"
        elif (other := first_at.setdefault(node.url, node.name)) != node.name:
            yield f"{file.where('node', at, 'url')}: {what} has the same url as {other[:60]!a}"


def _switch_warnings(file: Document, fleet: Fleet) -> Iterator[str]:
    for table, entries in (("switch", fleet.switch), ("zone", fleet.zone)):
        first_at: dict[str, int] = {}
        for at, name in enumerate(entry.name for entry in entries):
            if first_at.setdefault(name, at) != at:
                yield f"{file.where(table, at, 'name')}: {table} {name[:60]!a} is defined more than once"
    known, placed = {node.name for node in fleet.node}, set[str]()
    advised = False  # once: it compares with every node
    for at, switch in enumerate(fleet.switch):
        names, what = set(hostlist.expand(switch.nodes)), f"switch {switch.name[:60]!a}"
        if unknown := names - known:
            advice, advised = "" if advised else did_you_mean(min(unknown), known - names - placed), True
            yield f"{file.where('switch', at, 'nodes')}: {what} has unknown nodes: {_some(unknown)}{advice}"
        if twice := names & placed:
            yield f"{file.where('switch', at, 'nodes')}: {what} repeats nodes of another: {_some(twice)}"
        placed |= names


def _some(names: set[str]) -> str:
    text = hostlist.compress(names)
    return text if len(text) <= 100 else f"{text[:100]}... ({len(names)} in all)"
