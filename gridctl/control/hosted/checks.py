"""The checks of `gridctl doctor` that read the files on the controller's host."""

import contextlib
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from gridagent.common.plural import plural
from gridctl.control.hosted.calls import hosted
from gridctl.errors import GridctlError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.history.audit.verify import AuditResult


class Check(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check. `state` is ok, warn, fail (must be fixed) or unknown (no response)."""

    what: str
    state: str
    text: str


@hosted
def check_files(home: Home, racks: dict[str, str]) -> list[Check]:
    """Check the home. `racks` has the racks that agents report, which fleet.toml may lack."""
    if home.tenant:
        return [Check(what="home", state="warn", text="the site's files are not checked for a tenant")]
    parts = {
        "home": _home(home),
        "config": _config(home, racks),
        "trust": _trust(home),
        "enrolment": _enrolment(home),
        "journal": _journal(home),
        "backup": _backup(home),
        "ha": _ha(home),
        "people": _people(home),
    }
    return [check for what, checks in parts.items() for check in guarded(what, checks)]


def guarded(what: str, checks: Iterator[Check]) -> Iterator[Check]:
    """Report an error as a failed check, so that the other checks still run."""
    try:
        yield from checks
    except (GridctlError, OSError) as error:
        yield Check(what=what, state="fail", text=str(error))


def _config(home: Home, racks: dict[str, str]) -> Iterator[Check]:
    from gridctl.control.config_check import config_warnings

    for text in config_warnings(home, racks):
        yield Check(what="config", state="warn", text=text)


def _home(home: Home) -> Iterator[Check]:
    from gridctl.config.files import load_fleet, load_policy

    if home.fleet_file.is_file():
        load_fleet(home)
        load_policy(home)
        yield Check(what="home", state="ok", text=str(home.fleet_file))
    else:
        yield Check(what="home", state="fail", text=f"{home.fleet_file} is missing: run `gridctl init`")
    with contextlib.suppress(FileNotFoundError):
        if home.state.stat().st_mode & 0o077:
            yield Check(
                what="home", state="warn", text=f"other users can access {home.state}: run chmod 700 on it"
            )


def _trust(home: Home) -> Iterator[Check]:
    from gridctl.trust import Authority, TrustError, expiries, permission_warnings

    folder = home.trust
    fleet = "managed elsewhere (this home cannot enrol or revoke)"
    if (folder / "issuer.crt").exists() or not (folder / "operator.crt").exists():
        try:
            fleet = Authority(folder).fleet
        except TrustError as error:
            yield Check(what="trust", state="fail", text=str(error))
            return
    now = time.time()
    expired = [(text, "warn" if code == "expires-soon" else "fail") for code, text in expiries(folder, now)]
    readable = [(line, "fail") for line in permission_warnings(folder)]
    for line, state in [*expired, *readable]:
        yield Check(what="trust", state=state, text=line)
    if not expired and not readable:
        yield Check(what="trust", state="ok", text=f"fleet {fleet}, certificates and keys in {folder}")


def _enrolment(home: Home) -> Iterator[Check]:
    """Name the nodes that were to join and have not: no other view knows of them."""
    from gridctl.config.files import load_fleet
    from gridctl.model.cluster import hostlist
    from gridctl.trust import list_tokens

    found = sorted(list_tokens.stored(home.trust / "tokens"), key=lambda token: -token.terms.expires_unix_s)
    seen = {node.name for node in load_fleet(home).node} if found else set()
    for token in found:
        if missing := set(token.unused) - seen:
            seen |= missing
            left_s = token.terms.expires_unix_s - time.time()
            lasts = f"is valid for {left_s / 3600:.1f} h more" if left_s > 0 else "has expired"
            text = (
                f"not joined, so not monitored: {hostlist.compress(missing)}; their token {lasts};"
                f" if they are not to join, run `gridctl revoke {token.name}`"
            )
            yield Check(what="enrolment", state="warn", text=text)


def _journal(home: Home) -> Iterator[Check]:
    from gridctl.history.audit.verify import audit

    folder, signatures = home.journal, home.checkpoints
    if not folder.is_dir():
        yield Check(what="journal", state="warn", text=f"none yet in {folder}; the controller creates it")
        return
    found = audit(folder, [signatures] if signatures.exists() else [])
    if not found.ok:
        yield Check(what="journal", state="fail", text=f"record {found.first_bad}: {found.what}")
        return
    notes = "".join(f"; {note}" for note in found.notes)
    text = f"{plural(found.records, 'record')}, head {found.head[:16]}{notes}"
    yield Check(what="journal", state="ok", text=text)
    if found.signed_unix_s is not None or not home.job:  # a job's nodes have no keyring
        yield _check_signature(found)


def _check_signature(found: "AuditResult") -> Check:
    """Check the signature's age. Reads no key, which may prompt: a signature proves there was a key."""
    from gridctl.control.archive.signer import EVERY_S

    if found.signed_unix_s is None:
        return Check(
            what="signed",
            state="warn",
            text=f"the journal has never been signed: {_how_to_sign()}",
        )
    age_s = time.time() - found.signed_unix_s
    # A signature made by the controller adds one journal record itself.
    later = found.records - found.covered_seq - 1
    text = f"up to record {found.covered_seq}, {age_s / 3600:.1f} h ago"
    if later <= 0 or age_s <= 2 * EVERY_S:
        return Check(what="signed", state="ok", text=text)
    return Check(
        what="signed",
        state="warn",
        text=f"{text}; {plural(later, 'newer record')} unsigned: {_how_to_sign()}, and check"
        " controller.log for why the controller is not signing",
    )


def _how_to_sign() -> str:
    from gridctl.trust import TrustError, keyrings

    try:
        keyrings.backend()
    except TrustError as error:
        return f"signing needs a keyring on the controller's machine ({error}); see docs/operate/history.md"
    return "run `gridctl audit sign`"


def _ha(home: Home) -> Iterator[Check]:
    from gridctl.ha.shared import checks

    for state, text in checks(home):
        yield Check(what="ha", state=state, text=text)


def _people(home: Home) -> Iterator[Check]:
    from gridctl.config.files import load_policy
    from gridctl.notify.config import load

    file = home.notify_file
    config = load(file)
    if config.route:
        text = f"{plural(len(config.receiver), 'receiver')}, {plural(len(config.route), 'route')} in {file}"
    else:
        text = f"no incident notifications are sent: no route in {file} (see docs/deploy/paging.md)"
    is_unheard = False
    with contextlib.suppress(GridctlError):  # another check reports it
        is_unheard = not config.route and load_policy(home).unattended
    if is_unheard:
        text += "; a job that cannot be recovered would page nobody"
    yield Check(what="people", state="warn" if is_unheard else "ok", text=text)


def _backup(home: Home) -> Iterator[Check]:
    from gridctl.backup.status import backup_status

    if home.job:  # its keys lie beside the checkpoints that they protect
        return
    state, text = backup_status(home)
    yield Check(what="backup", state=state, text=text)
