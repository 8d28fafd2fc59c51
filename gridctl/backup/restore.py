"""Restore a backup into an empty home. No controller sees it before it is safe to start from."""

import contextlib
import shutil
from fnmatch import fnmatch
from pathlib import Path

from msgspec.structs import replace

from gridagent.common.host.fsync import make_folder, sync_folder
from gridctl.backup import keyring_keys, status
from gridctl.backup.catch_up import catch_up
from gridctl.backup.contents import unpack
from gridctl.backup.create import LEFTOVERS
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.trust import people

_STAGE = ".restoring"


def check_empty(home: Home) -> None:
    """Raise `Refused` if there is anything to lose in the home."""
    for path in (*home.config.glob("*"), *home.state.glob("*")):
        if not any(fnmatch(path.name, pattern) for pattern in LEFTOVERS):
            raise Refused(
                "not-now",
                f"{path.parent} is not empty (it has {path.name}), and a restore overwrites nothing:"
                " move it away, or set GRIDCTL_HOME to a new folder",
            )


def restore(path: Path, passphrase: str, home: Home, who: str) -> status.Summary:
    """Restore, and return the summary with notes on what to check. Raises `GridctlError` or `OSError`."""
    check_empty(home)
    staged = Home(home.config / _STAGE, home.state / _STAGE)
    with contextlib.ExitStack() as cleanup:
        for folder in (folders := {staged.config, staged.state}):
            make_folder(folder.parent)
            folder.mkdir(0o700)
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        manifest = unpack(path, passphrase, staged)
        notes = keyring_keys.install(manifest.keyring, staged, home, passphrase)
        notes += catch_up(staged, manifest.summary, people.local_name(staged.trust, who))
        status.remember(staged, manifest.summary)
        entries = [entry for folder in folders for entry in folder.iterdir()]
        for entry in sorted(entries, key=lambda entry: entry == staged.fleet_file):  # a controller needs it
            entry.rename(entry.parent.parent / entry.name)
            sync_folder(entry.parent.parent)
    place = f"restored into {home.config}" + (f" and {home.state}" if home.state != home.config else "")
    return replace(manifest.summary, notes=[place, *manifest.summary.notes, *notes])
