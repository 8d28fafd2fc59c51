"""Read a backup's archive: `manifest.json`, then the home's files below `config/` and `state/`."""

import os
import shutil
import tarfile
import tempfile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gridagent.common import journal
from gridagent.common.host.fsync import make_folder
from gridctl.backup.envelope import BackupError, reading
from gridctl.backup.status import Summary
from gridctl.home import Home

MANIFEST = "manifest.json"


class Manifest(msgspec.Struct, frozen=True):
    """The archive's first member."""

    summary: Summary
    keyring: dict[str, str]  #: private keys, by their description in `Summary.keys`


def read_manifest(path: Path, passphrase: str) -> Manifest:
    """Return the manifest without reading the rest. Raises `BackupError` or `OSError`."""
    with reading(path, passphrase, whole=False) as archive:
        return _manifest(path, archive)


def unpack(path: Path, passphrase: str, into: Home, only: tuple[str, ...] = ("",)) -> Manifest:
    """Check every byte, and write the members whose names begin with one of `only`.

    Raises `BackupError` or `OSError`; the caller removes what was written.
    """
    roots, sizes = {"config": into.config, "state": into.state}, []
    with reading(path, passphrase) as archive:
        manifest = _manifest(path, archive)
        while member := archive.next():
            root, *parts = member.name.split("/")
            if not (member.isfile() and root in roots and parts) or {"", ".."} & {*parts}:
                raise BackupError(f"{path} holds {member.name!a}, which is not a file of a home")
            sizes.append(member.size)
            if member.name.startswith(only) and (content := archive.extractfile(member)):
                target = roots[root].joinpath(*parts)
                make_folder(target.parent)
                with target.open("xb") as file:
                    os.fchmod(file.fileno(), 0o600 | member.mode & 0o100)
                    shutil.copyfileobj(content, file)
                    file.flush()
                    os.fsync(file.fileno())
    summary = replace(manifest.summary, path=str(path.absolute()), files=len(sizes), bytes=sum(sizes))
    return replace(manifest, summary=summary)


def verify(path: Path, passphrase: str) -> tuple[Summary, journal.Verification]:
    """Check every byte and the journal's chain. No key touches a disk. Raises `BackupError` or `OSError`."""
    with tempfile.TemporaryDirectory() as folder:
        home = Home.at(folder)
        return unpack(path, passphrase, home, ("state/journal/",)).summary, journal.verify(home.journal)


def _manifest(path: Path, archive: tarfile.TarFile) -> Manifest:
    member = archive.next()
    content = archive.extractfile(member) if member and member.isfile() else None
    try:
        return msgspec.json.decode(content.read() if content else b"", type=Manifest)
    except msgspec.MsgspecError as error:
        raise BackupError(f"{path} has no valid {MANIFEST} ({error}): use another backup") from None
