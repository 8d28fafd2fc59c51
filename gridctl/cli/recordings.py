"""Open a recording for the console, from a file or from an incident's stored data."""

import os
import shutil
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from gridctl.errors import ConfigError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.replay.player import SeekableReplay
    from gridctl.tui.data.replay import Player


def open_player(home: Home, what: str) -> "Player":
    """Return a player for a file or an incident ID. Raises `GridctlError`."""
    from gridctl.tui.data.replay import Player

    path = Path(os.path.expanduser(what))  # unlike Path.expanduser, leaves an unknown ~user unchanged
    try:
        if path.exists() or not what.startswith("i-"):
            return Player(_story(home, path), path.name)
        return _incident_player(home, what)
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror or error}") from None


def _incident_player(home: Home, incident: str) -> "Player":
    """Play an incident from a temporary file, kept until playback ends because rewinding rereads it."""
    from gridctl.control.hosted.reports import write_recording
    from gridctl.ports.recording.reader import Recording
    from gridctl.replay.player import is_telemetry
    from gridctl.tui.data.replay import Player

    folder = Path(tempfile.mkdtemp(prefix="gridctl-"))
    try:
        _, lacking = write_recording(home, incident, folder / "incident.jsonl")
        with closing(Recording(folder / "incident.jsonl")) as recording:
            if not any(map(is_telemetry, recording.records())):
                raise ConfigError(f"nothing to replay: no telemetry of {incident} is stored; see its report")
        story = _story(home, folder / "incident.jsonl")
    except BaseException:
        shutil.rmtree(folder)
        raise
    gaps = [gap for gap in lacking if gap.endswith("stored for that period")]
    note = gaps[0] if gaps else ""
    return Player(story, incident, note=note, done=lambda: shutil.rmtree(folder, ignore_errors=True))


def _story(home: Home, path: Path) -> "SeekableReplay":
    from gridctl.config.files import detect_policy
    from gridctl.control.hosted import config
    from gridctl.replay.player import SeekableReplay

    return SeekableReplay(path, detect_policy(config.policy(home)))
