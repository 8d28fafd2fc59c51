"""Test whether the job's folder can keep keys private, and let the launchers elect one leader.

Each function returns what the folder lacks, as words that follow its path, or "". All raise `OSError`.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from gridctl.common.shared_files import Folder
from gridctl.launch.ports import Ports
from gridctl.launch.records import Applicant, Probed
from gridctl.launch.waiting_room import WaitingRoom

#: A node's look at the folder is stale if it has missed a new file this often, and for this long.
_MISSES_MAX, _STALE_S = 3, 3.0
#: NFS caches for up to a minute. A node that has not answered by then has gone.
_ANSWER_S = 70.0
_NOT_EXCLUSIVE = "lets two processes both create the same file, so two nodes could lead the job"


def own_lack(files: Folder, folder: Path, name: str) -> str:
    """Test what one node can test alone, with a file of this name."""
    path = folder / f".{name}.test"
    try:
        files.claim(path, None)
        if files.claim(path, None):
            return _NOT_EXCLUSIVE
        try:
            path.chmod(0o600)
        except PermissionError:
            return "refuses chmod, so the job's keys cannot be kept from other users"
        if path.stat().st_mode & folder.stat().st_mode & 0o077:
            return "ignores chmod, so other users could read the job's keys"
        return ""
    finally:
        path.unlink(missing_ok=True)


def answer(files: Folder, room: WaitingRoom, own: Applicant) -> Probed | None:
    """Return an applicant's answer to the first node's test; None while it sees none."""
    path = room.probe_of(own.token)
    if own.probed or files.read(path, str) is None:
        return own.probed
    lack = _NOT_EXCLUSIVE if files.claim(path, "") else own_lack(files, room.path, own.token)
    return Probed(own.beat, lack)


def lack_between(
    ports: Ports, room: WaitingRoom, others: Sequence[Applicant], is_cancelled: Callable[[], bool]
) -> str | None:
    """As the first node, have each other one look for a new file. Returns None if one does not answer.

    A cache is told from a slow node by that node's own count of its looks.
    """
    began_s = ports.clock.monotonic_s()
    looks: dict[str, int] = {}
    for one in others:
        ports.files.overwrite(room.probe_of(one.token), "")
        looks[one.token] = (room.read(one.token) or one).beat
    while looks and not is_cancelled():
        for token in list(looks):
            if (found := room.read(token)) is None or found.probed is None:
                continue
            late_s = ports.clock.monotonic_s() - began_s
            if found.probed.beat - looks.pop(token) > _MISSES_MAX and late_s > _STALE_S + len(others) / 20:
                return f"caches its files: {found.host} took {late_s:.0f} s to see a new one, and to be seen"
            if found.probed.lack:
                return found.probed.lack
        if ports.clock.monotonic_s() - began_s > _ANSWER_S or any(not room.has(token) for token in looks):
            return None
        ports.clock.sleep(0.02)
    return None if looks else ""
