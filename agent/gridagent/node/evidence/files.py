"""Evidence from files: the kernel log, other logs, the spool's last hour, flight recorder dumps."""

import contextlib
import errno
import os
import re
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.redact import SplitSecrets, redacted, redacted_text
from gridagent.common.signals.lines import unwrap
from gridagent.node.evidence import SPOOL_S, Order, RankProcess
from gridagent.node.users.rights import as_owner, guest_uid
from gridagent.node.users.untrusted import open_file
from gridagent.wire import Owner, StreamRecord

KMSG_BYTES = 8192
KERNEL_FILES = ("var/log/kern.log", "var/log/messages", "var/log/syslog")
#: Variables that locate torch's flight recorder dump: the file name is the value followed by the rank.
FLIGHT_PREFIXES = ("TORCH_FR_DUMP_TEMP_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE")

Collected = tuple[bytes, str]  #: the data, and what is wrong with it

_SECRET = re.compile(
    rb"KEY|TOKEN|SECRET|PASS|CRED|AUTH|SIGNATURE|BASIC|BEARER|://|PRIVATE"
    rb"|AKIA|ASIA|gh[pousr]_|hf_|github_|glpat|nvapi|xox|sk-|eyJ",
    re.IGNORECASE,
)


def kernel_log(sysroot: Path, bytes_max: int, seconds: float) -> Collected:
    """Return the kernel's ring buffer or, if it is unreadable, the end of a log daemon's file."""
    reason = ""
    try:
        ring, note = _read_ring_buffer(sysroot / "dev/kmsg", bytes_max)
        if ring:
            return _text(ring), note
        reason = "/dev/kmsg is empty"
    except OSError as error:
        reason = f"/dev/kmsg: {error.strerror}"
    for name in KERNEL_FILES:
        with contextlib.suppress(OSError):
            data, note = tail(sysroot / name, bytes_max, seconds)
            return data, f"read from /{name}, because {reason}" + (f"; {note}" if note else "")
    raise FileNotFoundError(errno.ENOENT, f"{reason}; no readable /{', /'.join(KERNEL_FILES)} either")


def tail(path: Path, bytes_max: int, seconds: float) -> Collected:
    """Return the end of a text file, starting at a line boundary."""
    with open_file(path, None) as file:
        size = os.fstat(file.fileno()).st_size
        file.seek(max(0, size - bytes_max))
        data = file.read(bytes_max)
    if size <= bytes_max:
        return _text(data), ""
    return _text(data[data.find(b"\n") + 1 :]), f"truncated to the last {bytes_max} of {size} bytes"


def flight_recorder(rank: RankProcess) -> Iterator[tuple[str, Path]]:
    """Yield the (variable, file) of every dump that the rank's environment names."""
    for variable in FLIGHT_PREFIXES:
        if prefix := rank.env.get(variable):
            if "JOB_COMPLETION_INDEX" in rank.env:  # a pod has its own mounts
                prefix = f"/proc/{rank.pid}/{'root' if prefix.startswith('/') else 'cwd'}/{prefix}"
            yield variable, Path(f"{prefix}{rank.rank}")


def dump(path: Path, bytes_max: int, seconds: float, owner: Owner | None = None) -> Collected:
    """Return a dump unchanged: it is a pickle, and is never loaded here. A job has chosen the path."""
    with as_owner(owner), open_file(path, guest_uid(owner)) as file:
        data = file.read(bytes_max + 1)
    note = f"{path} as written by torch: pickled, not redacted"
    return data[:bytes_max], f"{note}; truncated after {bytes_max} bytes" if len(data) > bytes_max else note


class Spool:
    """Reads the last hour of the agent's spool, and each device's latest values in it."""

    def __init__(self, order: Order) -> None:
        self._folder = Path(order.spool)
        self._since_unix_s = order.t_unix_s - SPOOL_S
        self._newest: dict[str, dict[str, Any]] = {}
        self._split: dict[str, SplitSecrets] = {}  #: by log source

    def last_hour(self, bytes_max: int, seconds: float) -> Collected:
        """Return the records of the last hour, dropping the oldest beyond `bytes_max`."""
        decode = msgspec.json.Decoder(StreamRecord).decode
        kept: deque[bytes] = deque()
        size, dropped = 0, 0
        for path in self._segments():
            with path.open("rb") as lines:
                for line in lines:
                    try:
                        record = decode(line)
                    except msgspec.MsgspecError:
                        continue  # still being written
                    clean = self._redact_record(line, record)
                    if record.t_unix_s < self._since_unix_s:
                        continue
                    self._merge_sample(record)
                    kept.append(clean)
                    size += len(kept[-1])
                    while size > bytes_max:
                        size -= len(kept.popleft())
                        dropped += 1
        return b"".join(kept), f"truncated: dropped the hour's {dropped} oldest records" if dropped else ""

    def newest_samples(self, bytes_max: int, seconds: float) -> Collected:
        """Return the latest values of GPUs, ports and sensors. Call `last_hour` first."""
        return msgspec.json.format(msgspec.json.encode(redacted(self._newest))), ""

    def _redact_record(self, line: bytes, record: StreamRecord) -> bytes:
        """Return the record's line with secrets redacted."""
        text = record.v.get("line") if record.kind == "log" else None
        if isinstance(text, str):
            split = self._split.setdefault(str(record.v.get("source")), SplitSecrets())
            if (clean := split.redacted(text, unwrap(text).message)) != text:
                record = msgspec.structs.replace(record, v={**record.v, "line": clean})
                line = msgspec.json.encode(record) + b"\n"
        return (
            msgspec.json.encode(redacted(msgspec.json.decode(line))) + b"\n" if _SECRET.search(line) else line
        )

    def _merge_sample(self, record: StreamRecord) -> None:
        """Merge a sample into its device's latest values: some fields are reported only occasionally."""
        v = record.v
        if record.kind != "sample" or not isinstance(values := v.get("v"), dict):
            return
        known = self._newest.setdefault(str(v.get("device")), {"v": {}})
        known.update({**v, "v": {**known["v"], **values}, "t_unix_s": record.t_unix_s})

    def _segments(self) -> list[Path]:
        """Return the segments that may hold records of the last hour, oldest first."""
        found: list[Path] = []
        for path in sorted(self._folder.glob("*.jsonl"), reverse=True):
            found.append(path)
            with contextlib.suppress(OSError, msgspec.MsgspecError), path.open("rb") as lines:
                if msgspec.json.decode(lines.readline(), type=StreamRecord).t_unix_s < self._since_unix_s:
                    break
        return found[::-1]


def _read_ring_buffer(path: Path, bytes_max: int) -> Collected:
    """Return the current records of a kernel log device, dropping the oldest beyond `bytes_max`."""
    kept: deque[bytes] = deque()
    size, dropped = 0, 0
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        while True:
            try:
                record = os.read(descriptor, KMSG_BYTES)
            except BrokenPipeError:
                continue  # records were overwritten before they were read
            except BlockingIOError:
                break
            if not record:
                break
            kept.append(record)
            size += len(record)
            while size > bytes_max:
                size -= len(kept.popleft())
                dropped += 1
    finally:
        os.close(descriptor)
    return b"".join(kept), f"truncated: dropped the {dropped} oldest messages" if dropped else ""


def _text(data: bytes) -> bytes:
    return redacted_text(data.decode(errors="replace")).encode() if _SECRET.search(data) else data
