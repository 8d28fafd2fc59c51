"""The part of the agent's home that guests use.

`users/UID` is laid out like the home. It belongs to root, so the guest cannot replace the folders in it,
which are the guest's. The agent reads and deletes files in those, and never writes one.
"""

import contextlib
import os
import stat
from pathlib import Path

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.common.host.fsync import write_file
from gridagent.node.users.names import USERS_FOLDER
from gridagent.node.users.untrusted import read_start

#: In `users/`: what a training process needs of agent.toml.
SETTINGS_FILE = "settings.json"
#: In `users/UID`: the agent's own files about that user.
RECORDS_FOLDER = "records"
_PASSABLE = 0o711


def guest_folder(socket: Path, uid: int) -> Path:
    """Return a guest's folder at the agent that listens on `socket`."""
    return socket.parent / USERS_FOLDER / str(uid)


def make_guest_folder(socket: Path, uid: int) -> None:
    """Create what is missing of a guest's folder. Raises `OSError`."""
    folder = guest_folder(socket, uid)
    if (link := folder / socket.name).is_symlink() and (folder / "output").is_dir():
        return
    for passable in (folder.parent, folder):
        _make_passable(passable)
    (folder / RECORDS_FOLDER).mkdir(mode=0o700, exist_ok=True)
    for name in ("launch", "handovers", "exits", "output"):
        (folder / name).mkdir(mode=0o700, exist_ok=True)
        os.chown(folder / name, uid, -1)
    if not link.is_symlink():
        link.symlink_to(f"../../{socket.name}")  # last: it shows that the rest is there


def open_home(home: Home, config: AgentConfig) -> None:
    """Let all users reach the socket and their folders if the agent is root. Repeat it: files come and go."""
    if os.geteuid() != 0:
        return
    with contextlib.suppress(OSError):  # a full disk must not stop the agent
        for folder in dict.fromkeys((home.socket.parent, home.root)):
            _open_passage(folder, keep=(home.pods, home.socket.parent / USERS_FOLDER))
        publish_settings(home.socket.parent, config)


def publish_settings(folder: Path, config: AgentConfig) -> None:
    """Write what guests need of agent.toml below a folder with a socket. Raises `OSError`."""
    users = folder / USERS_FOLDER
    published = ("node", "listen", "addresses", "env_allow")
    settings = msgspec.json.encode({key: getattr(config, key) for key in published})
    if read_start(users / SETTINGS_FILE, None, len(settings) + 1) != settings:
        _make_passable(users)
        write_file(users / SETTINGS_FILE, settings, 0o644)


def _open_passage(folder: Path, keep: tuple[Path, ...]) -> None:
    """Let others pass through a private folder, while what it holds stays private."""
    mode = stat.S_IMODE(folder.stat().st_mode)
    if mode & 0o005 == 0o005:  # the site has opened it, and chose what may be read
        return
    hidden = 0o007 if mode & stat.S_IRGRP else 0o077
    for path in set(folder.iterdir()) - set(keep):
        with contextlib.suppress(FileNotFoundError):
            found = path.lstat().st_mode
            holds_data = stat.S_ISREG(found) or (stat.S_ISDIR(found) and found & 0o777 != _PASSABLE)
            if holds_data and found & hidden:
                path.chmod(stat.S_IMODE(found) & ~hidden)
    if mode | _PASSABLE != mode:
        folder.chmod(mode | _PASSABLE)


def _make_passable(folder: Path) -> None:
    folder.mkdir(mode=0o700, exist_ok=True)
    folder.chmod(_PASSABLE)
