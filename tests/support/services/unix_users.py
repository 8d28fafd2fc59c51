"""Unprivileged Unix users for tests, which change nothing on the machine.

Each command gets a mount namespace of its own. There the users have accounts, and Python and the checkout can
be reached even if they lie below a private folder, of which nothing else shows.
"""

import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

_CLONE_NEWNS, _MS_BIND, _MS_REC, _MS_SLAVE = 0x20000, 0x1000, 0x4000, 0x80000


class User(NamedTuple):
    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()

    @property
    def prefix(self) -> list[str]:
        """The words before a command that runs as this user, with the same pid."""
        ids = ",".join(map(str, (self.uid, self.gid, *self.groups)))
        return [sys.executable, "-P", __file__, self.name, ids]

    def run(self, *command: object, **options) -> subprocess.CompletedProcess[str]:
        words = [*self.prefix, *map(str, command)]
        return subprocess.run(words, **{"capture_output": True, "text": True, "timeout": 120, **options})

    def folder(self, path: Path) -> Path:
        """Create a folder that only this user can use."""
        path.mkdir(mode=0o700)
        os.chown(path, self.uid, self.gid)
        return path


ALICE, BOB = User("alice", 60701, 60701, (60711,)), User("bob", 60702, 60702, (60712,))
#: For an agent that must know the users' names, or start Python as one of them.
ROOT = User("root", 0, 0)


@contextmanager
def open_folder() -> Iterator[Path]:
    """A folder that all users can enter, unlike `tmp_path`. Skips the test where there can be no users."""
    import pytest

    if os.geteuid() != 0 or subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("needs root and mount namespaces")
    folder = Path(tempfile.mkdtemp(prefix="gu", dir="/tmp"))
    folder.chmod(0o755)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def open_fleet(kind: type) -> Iterator:
    """A `Fleet` of this class whose agents' homes all users can reach."""
    from unittest import mock

    with open_folder() as folder:
        with mock.patch.object(tempfile, "tempdir", str(folder)):
            fleet = kind()
        fleet.root.chmod(0o755)
        try:
            yield fleet
        finally:
            for log in fleet.root.glob("*/*.log"):  # pytest shows them if the test fails
                print(f"== {log}\n{log.read_text(errors='replace')[-2000:]}")
            fleet.close()


def _call(function: str, *args: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*args):
        raise OSError(ctypes.get_errno(), f"{function}{args}")


def _mount(source: str, target: Path | str, flags: int, kind: bytes | None = None) -> None:
    _call("mount", os.fsencode(source), os.fsencode(target), kind, flags, kind and b"mode=755")


def _enter_namespace() -> None:
    _call("unshare", _CLONE_NEWNS)
    _mount("none", "/", _MS_REC | _MS_SLAVE)
    accounts = "".join(
        f"{user.name}:x:{user.uid}:{user.gid}::/nonexistent:/bin/sh\n" for user in (ALICE, BOB)
    )
    with tempfile.NamedTemporaryFile("w") as passwd:
        passwd.write(accounts + Path("/etc/passwd").read_text())
        passwd.flush()
        os.chmod(passwd.name, 0o644)
        _mount(passwd.name, "/etc/passwd", _MS_BIND)
    named = (sys.base_prefix, sys.prefix, Path(__file__).parents[3], *sys.path)
    needed = {form(Path(n)) for n in named if os.path.isdir(n) for form in (Path.absolute, Path.resolve)}
    handles = {path: os.open(path, os.O_PATH) for path in sorted(needed)}
    mask = os.umask(0o022)
    for path, handle in handles.items():
        for folder in (*reversed(path.parents), path):
            if folder.exists() and not folder.stat().st_mode & 0o001:
                _mount("none", folder, 0, b"tmpfs")
        path.mkdir(parents=True, exist_ok=True)
        if not os.path.samestat(path.stat(), os.fstat(handle)):
            for entry in os.scandir(f"/proc/self/fd/{handle}"):  # one by one: `path` itself may be private
                if os.path.exists(entry.path) and not (target := path / entry.name).exists():
                    target.mkdir() if entry.is_dir() else target.touch()
                    _mount(entry.path, target, _MS_BIND | _MS_REC)
    os.umask(mask)


if __name__ == "__main__":
    uid, gid, *groups = map(int, sys.argv[2].split(","))
    _enter_namespace()
    os.setgroups(groups)
    os.setgid(gid)
    os.setuid(uid)
    if uid:
        os.environ.update(USER=sys.argv[1], LOGNAME=sys.argv[1], HOME="/nonexistent")
        for private in ("TMPDIR", "TORCHINDUCTOR_CACHE_DIR"):
            os.environ.pop(private, None)
    os.execvp(sys.argv[3], sys.argv[3:])
