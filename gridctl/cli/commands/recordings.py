"""Recordings for the console: a file, or what is kept of an incident."""

import os
import shutil
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from gridctl.errors import ConfigError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.replay.player import Story
    from gridctl.tui.data.replay import Player


def player_of(home: Home, what: str) -> "Player":
    """A player of a file, or of an incident by its id. Raises `GridctlError`."""
    from gridctl.tui.data.replay import Player

    path = Path(os.path.expanduser(what))  # which leaves an unknown ~user as it is
    try:
        if path.exists() or not what.startswith("i-"):
            return Player(_story(home, path), path.name)
        return _cut(home, what)
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror or error}") from None


def _cut(home: Home, incident: str) -> "Player":
    """Its recording lasts as long as it is played: to go back, it is read again."""
    from gridctl.cli.commands.postmortem import cut_out, history_of
    from gridctl.tui.data.replay import Player

    folder = Path(tempfile.mkdtemp(prefix="gridctl-"))
    try:
        cut_out(history_of(home), incident, folder / "incident.jsonl")
        story = _story(home, folder / "incident.jsonl")
    except BaseException:
        shutil.rmtree(folder)
        raise
    return Player(story, incident, done=lambda: shutil.rmtree(folder, ignore_errors=True))


def _story(home: Home, path: Path) -> "Story":
    from gridctl.config import detect_policy, load_policy
    from gridctl.replay.player import Story

    return Story(path, detect_policy(load_policy(home)))
