"""Say whether a home's newest backup has all its keys. Needs neither the backup nor the keyring."""

import hashlib
import time

import msgspec

from gridagent.common.identity import write_file
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.trust import checkpoints, read_acts
from gridctl.trust.escrow import Escrow

FILE = "backup.json"
#: An older backup lacks too many certificates, nodes and pins.
STALE_S = 7 * 86400.0
ROOT_KEY, AUDIT_KEY = "the root key", "the audit key"


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """What a backup holds. Nothing here is secret."""

    path: str = ""
    fleet: str
    who: str
    t_unix_s: float
    version: str  #: of gridctl
    keys: dict[str, str]  #: description -> id of its newest generation
    missing: list[str] = []  #: keys that could not be included, and why
    files: int = 0
    bytes: int = 0  #: before compression
    notes: list[str] = []
    listen: str = ""  #: the HOST:PORT at which nodes and laptops expect the controller


def key_ids(home: Home) -> dict[str, str]:
    """Return the keys that the home depends on, as `Summary.keys`. Raises `Refused` or `OSError`."""
    found = {}
    if (home.trust / "issuer.key").exists():
        for what, name in ((ROOT_KEY, "ca.crt"), ("the issuer's key", "issuer.crt")):
            found[what] = hashlib.sha256((home.trust / name).read_bytes()).hexdigest()
    for signature in checkpoints.read(home.checkpoints)[0][-1:]:
        found[AUDIT_KEY] = signature.key
    for path in sorted(home.trust.glob("escrow/*.json")):
        if path.stem != "rehearsal":  # its checkpoints end with the rehearsal
            escrow = Escrow(home.trust, path.stem)
            # A backup opens only with the shares of its time, which people discard when the split changes.
            split = f" split {escrow.split.public[:8]}" if escrow.split else ""
            for public in escrow.generations:
                found[f"the escrow key of tenant {path.stem}"] = public + split
    return found


def newest(home: Home) -> Summary | None:
    """Return the backup that the home last created or was restored from, if it is known."""
    try:
        return msgspec.json.decode((home.state / FILE).read_bytes(), type=Summary)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None


def remember(home: Home, summary: Summary) -> None:
    """Record the home's newest backup. Raises `OSError`."""
    write_file(home.state / FILE, msgspec.json.encode(summary), 0o600)


def backup_status(home: Home) -> tuple[str, str]:
    """Return "ok" or "warn", and a text for people."""
    last, advice = newest(home), "run `gridctl backup create FILE`"
    try:
        needed = key_ids(home)
    except (Refused, OSError) as error:
        return "warn", f"unknown whether a backup has all keys: {error}"
    if last is None:
        if not needed:
            return "ok", "this home has no keys that need a backup"
        return "warn", f"no backup: if this home is lost, so are the fleet's CA and all checkpoints; {advice}"
    if lacking := [what for what, key in needed.items() if last.keys.get(what) != key]:
        where = " where the keyring is unlocked" if last.missing else ""
        return "warn", f"the newest backup lacks {', '.join(lacking)}: {advice}{where}"
    if (age_s := time.time() - last.t_unix_s) > STALE_S:
        return "warn", f"the newest backup is {age_s / 86400:.0f} days old: {advice}"
    return "ok", f"written to {last.path} {age_s / 3600:.1f} h ago, with all keys"


def console_warnings(home: Home) -> list[str]:
    """Return the warning, if any, except for a throwaway fleet like the demo's, which no `init` made."""
    state, text = backup_status(home)
    return [text] if state != "ok" and any(read_acts(home.trust)) else []
