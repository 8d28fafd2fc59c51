"""Sign the journal, and verify it against its signatures and its archive."""

import time
from pathlib import Path

from gridagent.common import journal
from gridctl.control.hosted.calls import hosted
from gridctl.control.hosted.journal import journal_of
from gridctl.control.hosted.queries import open_history
from gridctl.errors import ConfigError, GridctlError
from gridctl.ha.shared import audit_key
from gridctl.history import History
from gridctl.history.audit.verify import AuditResult, Signatures, audit
from gridctl.home import Home
from gridctl.trust import TrustError
from gridctl.trust.checkpoints import AuditKey, append


@hosted
def verify(home: Home, given: list[Signatures], key: str) -> AuditResult:
    """Audit the home's journal; see `verify_folder`."""
    return verify_folder(home.journal, open_history(home), given, key)


def verify_folder(folder: Path, history: History, given: list[Signatures], key: str) -> AuditResult:
    """Audit a journal with the `given` signatures, or else those next to it. Raises `ConfigError`."""
    if not folder.is_dir():
        raise ConfigError(f"there is no journal in {folder}")
    beside = Home(folder.parent, folder.parent).checkpoints
    if not given and beside.exists() and not beside.is_file():
        raise ConfigError(f"signature file not found: {beside}")
    found = audit(folder, given or [beside], key, history)
    if found.ok and not journal.segments(folder):
        raise ConfigError(f"there is no journal in {folder}: no segments, and no evidence that any existed")
    return found


@hosted
def sign(home: Home) -> tuple[bool, str]:
    """Sign the journal's position unless its chain is broken; return whether it was signed, and a message."""
    found = journal.verify(journal_of(home))
    if not found.ok:
        return False, f"record {found.first_bad}: {found.what}; cannot sign a broken hash chain"
    signer = _key(home, make=True)
    assert signer is not None, "make=True creates a missing key"
    append(home.checkpoints, signer.sign(found.records, found.head, time.time()))
    return True, f"signed record {found.records} with key {signer.id}: {home.checkpoints}"


@hosted
def public_key(home: Home) -> str:
    """Return the public audit key. Raises `ConfigError` if there is none."""
    found = _key(home, make=False)
    if found is None:
        raise ConfigError("there is no audit key yet: `gridctl audit sign` creates one")
    return found.public


def _key(home: Home, *, make: bool) -> AuditKey | None:

    try:
        return audit_key(home, make=make)
    except TrustError as error:
        raise GridctlError(f"no audit key: {error}") from None
