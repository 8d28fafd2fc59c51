"""The coordinator's records of one handover, in a small preallocated file.

The decision and the owners must be on disk before any member is notified. A disk that fills up during
the pause must not prevent that, so the space is allocated when the handover is opened. If the disk is
full then, it comes from the reserve of the agent's home; without one, the handover is refused.
"""

import json
import os
from pathlib import Path
from typing import Any

from gridagent.common.host.fsync import sync_folder
from gridagent.common.host.reserve import with_reserve

_SPACE_BYTES = 64 << 10


class RecordFile:
    """The file `FOLDER/HANDOVER.jsonl`, which holds lines of JSON and then zeros up to its fixed size.

    The constructor creates the file. If that fails, it raises `OSError` with the file's name, and leaves no
    file behind.
    """

    def __init__(self, folder: str | Path, handover: str) -> None:
        Path(folder).mkdir(parents=True, exist_ok=True)
        path = Path(folder) / f"{handover}.jsonl"
        self._fd = with_reserve(path.parent.parent, lambda: _create(path))
        self._offset = 0
        sync_folder(path.parent)

    def append(self, record: dict[str, Any]) -> None:
        """Write one record and flush it to disk. Raises `OSError`."""
        line = json.dumps(record, sort_keys=True).encode() + b"\n"
        if self._offset + len(line) >= _SPACE_BYTES:
            raise OSError("the handover's record file is full")
        os.pwrite(self._fd, line, self._offset)
        os.fdatasync(self._fd)
        self._offset += len(line)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _create(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, _SPACE_BYTES)
        os.fsync(descriptor)
    except OSError as error:
        os.close(descriptor)
        path.unlink()
        error.filename = str(path)
        raise
    return descriptor
