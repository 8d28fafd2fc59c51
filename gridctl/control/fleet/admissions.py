"""Enrol a node, invite a person, revoke either: in the home that has the CA, with or without a controller."""

import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from gridctl import toml_file
from gridctl.config import load_fleet
from gridctl.errors import ConfigError, Refused, UsageError
from gridctl.ha.shared import changing_files
from gridctl.home import Home
from gridctl.model.team import TrustChange, TrustRequest
from gridctl.trust import Authority, NotIssued, NotUsable, one_url
from gridctl.trust.action_log import ActionKind, TrustAction, note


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
    authority = Authority(home.trust)
    with authority.locked():  # two admins may rewrite fleet.toml at once
        known = {entry.name: entry.url for entry in load_fleet(home).node}
        token = authority.enroll(node, request.address, request.url)
        record(home, "enroll", node, request.gate.who, node=node)
        url = f"https://{token.listen}"
        if node not in known:
            entry = f"\n[[node]]\nname = {_toml(node)}\nurl = {_toml(url)}\nrack = {_toml(request.rack)}\n"
            _write(home.fleet_file, toml_file.document(home.fleet_file).text + entry)
        elif known[node] != url:
            notice = f"{home.fleet_file} lists {node} at {known[node]}; edit it if the address has changed"
    return TrustChange(who=request.gate.who, token=token.encode(), url=url, notice=notice)


def _invite(home: Home, request: TrustRequest) -> TrustChange:
    invitation = Authority(home.trust).invite(request.name, request.role, request.url)
    target = f"{request.role}/{request.name}"
    record(home, "invite", target, request.gate.who, request.gate.reason)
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
    temporary = path.with_suffix(f".{os.getpid()}")
    temporary.write_text(text, encoding="utf-8")
    temporary.replace(path)
