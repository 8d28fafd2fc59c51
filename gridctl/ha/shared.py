"""What commands and services call in any home. For a single controller it needs no database."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

from gridctl.config.ha_settings import load_settings
from gridctl.errors import GridctlError, Refused
from gridctl.ha.files import SharedFiles
from gridctl.home import Home
from gridctl.trust import TrustError
from gridctl.trust.checkpoints import AuditKey, account


@contextmanager
def changing_files(home: Home) -> Iterator[list[str]]:
    """Let the body change current files, and share the result. Yields the controllers' URLs, leader first.

    Raises:
        Refused: no database; the body has not run.
        GridctlError: the change has not reached the other controllers.
    """
    if load_settings(home) is None:
        yield []
        return
    from gridctl.ha.cluster import Cluster

    with closing(Cluster.of(home)) as cluster:
        files, state = SharedFiles(home), cluster.state()
        files.sync(cluster)
        yield sorted(state.urls, key=lambda url: url != state.leader)
        try:
            lost = files.sync(cluster)
        except Refused as error:
            raise GridctlError(f"changed in this home only, until the database is back: {error}") from None
        if lost:
            raise GridctlError(
                f"NOT in force: {lost[0]} was just changed on another controller; run it again"
            )


def audit_key(home: Home, *, make: bool) -> AuditKey | None:
    """Return the key that signs the journal; several controllers share one. Raises `TrustError`."""
    name = account(home.trust, home.journal)
    if load_settings(home) is None:
        return AuditKey.from_keyring(name, make=make)
    from gridctl.ha.cluster import Cluster

    with closing(Cluster.of(home)) as cluster:
        try:
            raw = cluster.secret("audit key")
            if raw is None and (own := AuditKey.from_keyring(name, make=make)):
                raw = cluster.secret("audit key", own.private_bytes())
        except Refused as error:
            with suppress(TrustError):
                if own := AuditKey.from_keyring(name, make=False):
                    return own
            raise TrustError(error.text) from None
    return AuditKey.from_bytes(name, raw) if raw else None


def keep_audit_key(home: Home) -> str:
    """Copy the shared audit key into this machine's keyring. Returns a warning or "". Raises `Refused`."""
    from gridctl.ha.cluster import Cluster

    with closing(Cluster.of(home)) as cluster:
        raw = cluster.secret("audit key")
    try:
        if raw:
            AuditKey.from_bytes(account(home.trust, home.journal), raw).store()
    except TrustError as error:
        return f"the audit key stays only in the keyring where it was made: {error}"
    return ""


def checks(home: Home) -> Iterator[tuple[str, str]]:
    """Yield the state (ok, warn or fail) and text of each of `doctor`'s checks."""
    if load_settings(home) is None:
        return
    from gridctl.ha.cluster import CUT_OFF, Cluster

    for path in SharedFiles(home).conflicts():
        yield "warn", f"{path} lost to a change on another controller: make your change again, and delete it"
    with closing(Cluster.of(home)) as cluster:
        try:
            members, hazards = cluster.members(), cluster.database.hazards()
        except Refused as error:
            yield "fail", f"this controller takes no action and reports no fault; training goes on: {error}"
            return
    for hazard in hazards:
        yield "warn", hazard
    roles = {member.role: member.url for member in members}
    if "leader" in roles:
        yield "ok", f"{roles['leader']} leads, with the database at {cluster.database.where}"
    else:
        yield "fail", "no controller leads: start one with `gridctl watch`"
    if "standby" not in roles:
        yield "warn", "no standby is ready to take over; `gridctl ha invite` adds one"
    for member in members:
        if member.role == "silent":
            yield "warn", f"{member.url} is silent: start it, or run `gridctl ha forget {member.url}`"
        elif member.problem == CUT_OFF:
            yield "warn", f"{member.url} reaches no node: check its network"
        elif member.problem:
            yield "warn", f"{member.url} cannot lead: {member.problem}"
