"""Write a backup of a home, whether or not its controller runs.

Only the trust folder is locked. Other files are replaced atomically or only grow, and each is read before
those that it refers to: the history's catalog, its files, the journal's signatures, the journal.
"""

import contextlib
import io
import os
import tarfile
import time
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import IO

import msgspec
from msgspec.structs import replace

import gridctl
from gridagent.common.host.fsync import atomic_write
from gridagent.wire import DEFAULT_TENANT
from gridctl.backup import keyring_keys, status
from gridctl.backup.contents import MANIFEST, Manifest, read_manifest, unpack
from gridctl.backup.envelope import BackupError, writing
from gridctl.backup.status import Summary
from gridctl.config.files import load_fleet
from gridctl.config.ha_settings import load_settings
from gridctl.errors import UsageError
from gridctl.history.storage import catalog
from gridctl.home import Home
from gridctl.trust import rootkey
from gridctl.trust.escrow import Escrow, tenants_with_keys
from gridctl.trust.revocations import locked

ENDING = ".gridbackup"
#: What any command may leave in a home, even in one without a fleet.
LEFTOVERS = ("controller.*", "config.checked", "completion-*.json")
#: With the old holder's name, a restored controller could share the lease with one that still runs.
#: With ha/, its older journal would join the database.
_NOT_CONFIG = (*LEFTOVERS, "holder", "ha", "contexts", "cursors.json", "spool", status.FILE)
#: A token may be spent or withdrawn after the backup.
_NOT_TRUST = ("tokens", "join.url", "lock")


def target_of(home: Home, path: Path) -> Path:
    """Return the file to write; in a folder, one named by the time. Raises `UsageError`, `ConfigError`."""
    load_fleet(home)
    if path.is_dir():
        path /= time.strftime(f"%Y%m%dT%H%M%SZ{ENDING}", time.gmtime())
    if any(path.resolve().is_relative_to(root.resolve()) for root in (home.config, home.state)):
        raise UsageError(f"{path} is inside the home, and would be lost with it: choose another place")
    if os.path.lexists(path):
        raise UsageError(f"{path} exists and is not overwritten: name a new file, or a folder")
    if not path.parent.is_dir():
        raise UsageError(f"there is no folder {path.parent}: create or mount it")
    return path.absolute()


def create(home: Home, target: Path, passphrase: str, who: str, *, history: bool = True) -> Summary:
    """Write the backup, read it back, and only then give it its name. Raises `GridctlError` or `OSError`."""
    if len(passphrase) < rootkey.PASSPHRASE_CHARS_MIN:
        raise UsageError(f"the passphrase is too short: at least {rootkey.PASSPHRASE_CHARS_MIN} characters")
    home.make_state()
    if load_settings(home) is None:  # of several controllers, only the leader makes keys
        Escrow(home.trust, DEFAULT_TENANT).public()  # so that checkpoints which start later are covered
    with locked(home.trust):
        keys = status.key_ids(home)  # first: a key that appears meanwhile then counts as lacking
        trust = {path: path.read_bytes() for path in _files(home.trust, _NOT_TRUST)}
    manifest = _manifest(home, keys, passphrase, who)
    try:
        with atomic_write(target) as file:
            with writing(file, passphrase) as archive:
                _add(archive, MANIFEST, io.BytesIO(msgspec.json.encode(manifest)))
                for path, content in trust.items():
                    _add(archive, f"config/{path.relative_to(home.config)}", io.BytesIO(content))
                _add_home(archive, home, history=history)
            file.flush()
            summary = replace(unpack(Path(file.name), passphrase, home, only=()).summary, path=str(target))
    except OSError as error:
        raise BackupError(
            f"no backup was written: {error.filename or target}: {error.strerror or error}"
        ) from error
    status.remember(home, summary)
    return summary


def _manifest(home: Home, keys: dict[str, str], passphrase: str, who: str) -> Manifest:
    private, missing = keyring_keys.collect(home, keys)
    last, notes = status.newest(home), []
    # cron has no keyring, but the previous backup has the same keys.
    if last and (same := [what for what in missing if last.keys.get(what) == keys[what]]):
        with contextlib.suppress(BackupError, OSError):
            before = read_manifest(Path(last.path), passphrase)
            for what in same:
                if what in before.keyring and before.summary.keys.get(what) == keys[what]:
                    private[what] = before.keyring[what]
                    del missing[what]
    if (home.trust / rootkey.ENCRYPTED_FILE).exists():
        notes.append("the root key stays encrypted under its own passphrase: keep that too")
    for tenant in tenants_with_keys(home.trust):
        if split := Escrow(home.trust, tenant).split:
            notes.append(f"tenant {tenant}'s key also needs the shares of {split} (split {split.public[:8]})")
    if load_settings(home):
        notes.append("this backup restores as a single controller, without the database")
    listen = last.listen if last else ""  # a restored home may not have listened yet
    with contextlib.suppress(FileNotFoundError):
        listen = home.listen_file.read_text("utf-8", "replace").strip()
    summary = Summary(
        fleet=load_fleet(home).fleet.name,
        who=who,
        t_unix_s=time.time(),
        version=gridctl.__version__,
        keys={what: key for what, key in keys.items() if what not in missing},
        missing=[f"{what}: {why}" for what, why in missing.items()],
        notes=notes,
        listen=listen,
    )
    return Manifest(summary, private)


def _add_home(archive: tarfile.TarFile, home: Home, *, history: bool) -> None:
    def add(name: str, path: Path) -> None:
        with path.open("rb") as file:
            _add(archive, name, file, os.fstat(file.fileno()).st_mode)

    state = [home.state / "console.json", home.checkpoints, home.journal]
    apart = (path.name for path in (home.trust, home.history, home.evidence, *state))
    for path in _files(home.config, (*_NOT_CONFIG, *apart)):
        with contextlib.suppress(FileNotFoundError):  # an editor's temporary file
            add(f"config/{path.relative_to(home.config)}", path)
    if history and (index := home.history / catalog.NAME).exists():
        content = index.read_bytes()
        _add(archive, f"state/history/{catalog.NAME}", io.BytesIO(content))
        try:
            for entry in msgspec.json.decode(content, type=catalog.Catalog).files:
                add(f"state/history/{entry.path}", home.history / entry.path)
        except (FileNotFoundError, msgspec.MsgspecError) as error:
            raise BackupError(
                f"cannot copy the history ({error}): try again, or pass --no-history"
            ) from error
    for part in ([home.evidence] if history else []) + state:
        for path in _files(part, ("writer.lock",)):
            add(f"state/{path.relative_to(home.state)}", path)


def _add(archive: tarfile.TarFile, name: str, content: IO[bytes], mode: int = 0o600) -> None:
    """Add a file as long as it is now. A journal that ends in half a line is repaired when it is opened."""
    member = tarfile.TarInfo(name)
    member.size, member.mode, member.mtime = content.seek(0, os.SEEK_END), mode & 0o700, int(time.time())
    content.seek(0)
    archive.addfile(member, content)


def _files(path: Path, without: tuple[str, ...] = (), above: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the regular files at or below a path. Links are followed: their targets may be lost too."""
    if path.is_file():
        yield path
    elif path.is_dir() and (real := path.resolve()) not in above:
        for child in sorted(path.iterdir()):
            if not any(fnmatch(child.name, pattern) for pattern in (*without, "*.part")):
                yield from _files(child, (), (*above, real))
