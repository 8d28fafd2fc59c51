"""Enrol a node, invite a person, revoke either: in the home that has the CA, with or without a controller."""

import asyncio
import json
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from gridagent.common.host.fsync import write_file
from gridagent.common.toml_file import TomlError
from gridctl.common import toml_file
from gridctl.config.files import Fleet, FleetNode, load_fleet, load_tenants
from gridctl.errors import ConfigError, GridctlError, Refused, UsageError
from gridctl.ha.shared import changing_files
from gridctl.home import Home
from gridctl.model.cluster import hostlist
from gridctl.model.cluster.slurm import SlurmAccess
from gridctl.model.security.team import TrustChange, TrustRequest
from gridctl.trust import Authority, NotIssued, NotUsable, list_tokens, one_url, tokens
from gridctl.trust.action_log import ActionKind, TrustAction, note
from gridctl.trust.applicants import NODE, listen_address
from gridctl.trust.join_server import JOIN_URL_FILE


@contextmanager
def trust_errors() -> Iterator[None]:
    """Turn the authority's errors into those that have an exit code."""
    try:
        yield
    except NotUsable as error:
        raise UsageError(str(error)) from error
    except NotIssued as error:
        raise Refused("unknown-party", str(error)) from error


def change(home: Home, verb: str, request: TrustRequest) -> TrustChange:
    """Carry out enroll, invite or revoke. Raises `GridctlError`."""
    with trust_errors(), changing_files(home) as urls:
        if urls and not request.url:
            request = replace(request, url=one_url(urls))
        return {"enroll": _enroll, "invite": _invite, "revoke": _revoke}[verb](home, request)


def _enroll(home: Home, request: TrustRequest) -> TrustChange:
    node, notice = request.name, ""
    if not home.fleet_file.exists():
        load_fleet(home)  # says what to do
    if not 1 <= request.ttl_s <= tokens.KEEP_S:
        raise UsageError("a token's lifetime (--ttl) must be from 1s to 7d")
    if request.slurm or "[" in node or "," in node:
        return _enroll_list(home, request)
    authority = Authority(home.trust)
    with authority.locked():  # two admins may rewrite fleet.toml at once
        known = {entry.name: entry.url for entry in load_fleet(home).node}
        token = authority.enroll(node, request.address.replace(NODE, node), request.url, request.ttl_s)
        record(home, "enroll", node, request.gate.who, node=node)
        url = f"https://{token.listen}"
        if node not in known:
            entry = FleetNode(
                name=node, url=url, rack=request.rack or _switch_of(load_fleet(home)).get(node, "")
            )
            _write(home.fleet_file, toml_file.document(home.fleet_file).text + _table(entry))
        elif known[node] != url:
            notice = f"{home.fleet_file} lists {node} at {known[node]}; edit it if the address has changed"
    return TrustChange(who=request.gate.who, token=token.encode(), url=url, notice=notice)


def _enroll_list(home: Home, request: TrustRequest) -> TrustChange:
    authority, fleet, address = Authority(home.trust), load_fleet(home), request.address
    racks, notices = _racks(fleet, request)
    url = request.url
    if not url and not (home.trust / JOIN_URL_FILE).exists() and home.listen_file.exists():
        url = (
            f"https://{home.listen_file.read_text('utf-8', 'replace').strip()}"  # its service may be starting
        )
        notices.append(f"No controller listens at {url} yet: nodes can join once it runs.")
    if len(racks) > 1 and NODE not in address and not re.fullmatch("(:[0-9]+)?", address):
        raise UsageError(
            f"several nodes cannot share {address!a}: use :PORT, or a pattern like {NODE}-ib:7443"
        )
    for node in racks if address else ():
        listen_address(address.replace(NODE, node), "HOST")
    now = time.time()
    terms = list_tokens.Terms(racks=racks, address=address, expires_unix_s=now + request.ttl_s)
    if request.slurm and fleet.slurm is None:
        notices.append(f"To work with Slurm's drains and jobs too, add [slurm] to {home.fleet_file}.")
    with authority.locked():
        token, nodes = authority.enroll_list(terms, url), hostlist.compress(racks)
        name = list_tokens.find(home.trust / "tokens", token.secret, now).name
        record(home, "enroll", nodes, request.gate.who, name)
    return TrustChange(
        who=request.gate.who, token=token.encode(), nodes=nodes, token_name=name, notice=" ".join(notices)
    )


def _racks(fleet: Fleet, request: TrustRequest) -> tuple[dict[str, str], list[str]]:
    """Return the nodes to enrol, each with its rack (by default, its block or leaf switch), and notices."""
    from gridctl.ports.slurm import Slurm

    try:
        names = hostlist.expand(request.name)
    except ValueError as error:
        raise UsageError(str(error)) from None
    in_slurm, notices = {}, []
    if request.slurm or (fleet.slurm and not request.rack):
        try:
            found = asyncio.run(Slurm(fleet.slurm or SlurmAccess()).nodes())
            in_slurm = {node.name: node.rack for node in found}
        except GridctlError as error:
            if request.slurm:
                raise
            notices.append(f"Slurm's topology is unknown: {error}.")
    if request.slurm and (unknown := set(names) - in_slurm.keys()):
        raise UsageError(f"Slurm does not know {hostlist.compress(unknown)[:200]}")
    if not (names := names or list(in_slurm)):
        raise UsageError("Slurm has no nodes")
    known = in_slurm | _switch_of(fleet) | {node.name: node.rack for node in fleet.node if node.rack}
    racks = {name: request.rack or known.get(name, "") for name in names}
    if unplaced := [name for name in names if not racks[name]]:
        notices.append(
            f"No rack is known for {hostlist.compress(unplaced)[:200]}: racks come from [[switch]] in"
            " fleet.toml, Slurm's topology, or `gridctl enroll NODES --rack RACK`."
        )
    return racks, notices


def _switch_of(fleet: Fleet) -> dict[str, str]:
    return {node: switch.name for switch in fleet.switch for node in hostlist.expand(switch.nodes)}


def fleet_with(home: Home, entry: FleetNode, without: Sequence[str] = ()) -> str:
    """Return fleet.toml with a node added or updated, and others removed. Raises `GridctlError`."""
    nodes, file = load_fleet(home).node, toml_file.document(home.fleet_file)
    edits: list[tuple[tuple[str | int, ...], str]] = []
    for at, node in reversed(list(enumerate(nodes))):
        written, changes = file.table["node"][at], {}
        if node.name in without:
            edits += [*((("node", at, key), "") for key in written), (("node", at), "")]
        elif node.name == entry.name:
            changes = {
                key: new
                for key in ("url", "rack")
                if (new := getattr(entry, key)) not in ("", written.get(key))
            }
        elif node.url == entry.url:
            raise NotUsable(
                f"fleet.toml lists {node.name} at {entry.url}: give {entry.name} its own --address or --port,"
                f" or remove {node.name} there"
            )
        for key, value in changes.items():
            line = f"{key} = {_toml(value)}"
            if key in written:
                edits.append((("node", at, key), line))
            else:
                edits.append((("node", at, "name"), f"name = {_toml(node.name)}\n{line}"))
    try:
        for keys, line in edits:
            file = toml_file.document(file.path, file.with_line(keys, line))
    except TomlError as error:
        raise ConfigError(str(error)) from None
    is_new = all(node.name != entry.name for node in nodes)
    return toml_file.document(file.path, file.text + _table(entry) if is_new else file.text).text


def write_fleet(home: Home, text: str) -> None:
    """Replace fleet.toml if it differs. Raises `ConfigError`."""
    try:
        if text != toml_file.document(home.fleet_file).text:
            _write(home.fleet_file, text)
    except OSError as error:
        raise ConfigError(f"cannot add the node to {home.fleet_file}: {error.strerror}") from error


def _table(node: FleetNode) -> str:
    return f"\n[[node]]\nname = {_toml(node.name)}\nurl = {_toml(node.url)}\nrack = {_toml(node.rack)}\n"


def _invite(home: Home, request: TrustRequest) -> TrustChange:
    tenant, reason = request.tenant, request.gate.reason
    if tenant:
        if tenant not in load_tenants(home).by_name:
            raise Refused("unknown-tenant", f"there is no tenant {tenant[:80]!a}: see `gridctl tenant list`")
        reason += f" (limited to tenant {tenant})"
    invitation = Authority(home.trust).invite(request.name, request.role, request.url, tenant)
    target = f"{request.role}/{request.name}"
    record(home, "invite", target, request.gate.who, reason)
    return TrustChange(who=request.gate.who, token=invitation.encode())


def _revoke(home: Home, request: TrustRequest) -> TrustChange:
    serials = Authority(home.trust).revoke(request.name, request.cause)
    reason, node = f"{request.gate.reason} ({request.cause})", ""
    with suppress(ConfigError):  # a revocation must work with a broken fleet.toml
        node = next((entry.name for entry in load_fleet(home).node if entry.name == request.name), "")
    record(home, "revoke", request.name, request.gate.who, reason, serials, node=node)
    return TrustChange(who=request.gate.who, serials=serials)


def record(
    home: Home,
    what: ActionKind,
    target: str,
    who: str,
    reason: str = "",
    serials: Sequence[str] = (),
    *,
    node: str = "",
) -> None:
    """Record an action in the trust directory, from which the controller copies it to the journal."""
    act = TrustAction(
        what=what,
        target=target,
        who=who,
        reason=reason,
        serials=list(serials),
        t_unix_s=time.time(),
        node=node,
        text=f"{target}: {reason}" if reason else target,
    )
    note(home.trust, act)


def create_fleet_file(home: Home, fleet: str) -> None:
    """Write a fleet.toml without nodes, unless there is one."""
    if not home.fleet_file.exists():
        _write(home.fleet_file, f"[fleet]\nname = {_toml(fleet)}\n")


def _toml(text: str) -> str:
    """Return a TOML basic string. JSON's escapes are the same, except for DEL."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _write(path: Path, text: str) -> None:
    """Replace a file atomically, after checking that `text` is valid TOML."""

    toml_file.document(path, text)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(path, text.encode(), None)
