"""Gather and archive the items, most volatile first, each with a time and size limit."""

import contextlib
import gzip
import hashlib
import io
import os
import re
import shutil
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

import msgspec

from gridagent.common.locks import hold_lock
from gridagent.common.log_level import trace_log
from gridagent.common.redact import redacted, redacted_argv, redacted_text
from gridagent.node.evidence import CollectionResult, Order, RankProcess, files, tools
from gridagent.node.exits.stacks import stacks_of
from gridagent.node.users.rights import guest_uid
from gridagent.node.users.untrusted import runs_as
from gridagent.wire import EvidenceItem

#: How many archives are kept; older ones are deleted.
ARCHIVES_KEPT = 8
SMALL_BYTES = 4 << 20
LOG_BYTES = 16 << 20
LARGE_BYTES = 64 << 20
FILE_S = 15.0
BMC_S = 30.0
BUG_REPORT_S = 120.0

Collected = tuple[bytes, str]
THREADS_MAX = 512
PROC_FILE_BYTES_MAX = 16 << 10
PY_SPY_S = 15.0
#: Read for each thread; `stack` needs the privilege to see kernel frames.
THREAD_FILES = ("comm", "wchan", "syscall", "stack")


class Item(msgspec.Struct, frozen=True):
    """One file of the archive. `gather` is called with its limits in bytes and seconds."""

    name: str
    bytes_max: int
    seconds: float
    gather: Callable[[int, float], Collected]


def collect(order: Order) -> CollectionResult:
    """Write the archive. Bad or missing data on the node never raises."""
    folder = Path(order.folder)
    part = folder / f"{order.id}.part"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        with hold_lock(folder / "lock"):
            _remove_leftovers(folder)
            with tempfile.TemporaryDirectory(prefix="work-", dir=folder, ignore_cleanup_errors=True) as work:
                outcome = _pack(order, part, work)
            _prune_archives(folder, keep=part.with_suffix(".tar.gz"))
            return outcome
    except BlockingIOError:
        return CollectionResult(error="another collection is running on this node; wait for it to finish")
    except OSError as error:
        trace_log.debug("the collection of evidence failed", exc_info=True)
        with contextlib.suppress(OSError):
            part.unlink(missing_ok=True)
        return CollectionResult(
            error=f"cannot write {error.filename or folder}: {error.strerror}; nothing was kept"
        )


def _pack(order: Order, part: Path, work: str) -> CollectionResult:
    end_s = time.monotonic() + order.deadline_s
    left = order.bytes_max
    found: list[EvidenceItem] = []
    with part.open("wb") as raw:
        os.fchmod(raw.fileno(), 0o600)
        with tarfile.open(fileobj=raw, mode="w:gz", compresslevel=6) as archive:
            for item in _items(order, work):
                bytes_max, seconds = min(item.bytes_max, left), min(item.seconds, end_s - time.monotonic())
                data, note = _gather_with_limits(item, bytes_max, seconds)
                found.append(_describe_item(item.name, data, note))
                if data:
                    _add(archive, item.name, data, order.t_unix_s)
                    left -= len(data)
            manifest = {"id": order.id, "t_unix_s": order.t_unix_s, **order.about, "items": found}
            _add(archive, "manifest.json", msgspec.json.format(msgspec.json.encode(manifest)), order.t_unix_s)
        raw.flush()
        os.fsync(raw.fileno())
    with part.open("rb") as packed:
        digest = hashlib.file_digest(packed, "sha256").hexdigest()
        size = os.fstat(packed.fileno()).st_size
    part.rename(part.with_suffix(".tar.gz"))
    return CollectionResult(bytes=size, sha256=digest, items=found)


def _gather_with_limits(item: Item, bytes_max: int, seconds: float) -> Collected:
    """Gather an item in a thread that is abandoned on timeout: a read may hang in the kernel forever."""
    if seconds <= 0 or bytes_max <= 0:
        return b"", f"skipped: the collection reached its {'time' if seconds <= 0 else 'size'} limit"
    result: list[Collected] = []

    def work() -> None:
        try:
            data, note = item.gather(bytes_max, seconds)
            result.append((data[:bytes_max], note))
        except OSError as error:
            where = f"{error.filename}: " if error.filename else ""
            result.append((b"", f"{where}{error.strerror or error}"))
        except Exception as error:  # malformed data must not break the collection
            trace_log.debug("cannot parse an item of the evidence", exc_info=True)
            result.append((b"", f"cannot parse: {error!r}"))

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    thread.join(seconds + tools.KILL_WAIT_S + 1.0)
    return result[0] if result else (b"", f"timed out after {seconds:.0f} s")


def _items(order: Order, work: str) -> Iterator[Item]:
    yield _json("status.json", order.status)
    yield _json("ranks.json", [_rank(rank) for rank in order.ranks])
    for rank in order.ranks:
        if rank.state == "finished" or not runs_as(rank.pid, guest_uid(rank.owner)):
            continue  # its pid may have been reused
        name = f"stacks/{_safe_name(rank.job)}-{rank.rank}-{rank.pid}.txt"
        yield Item(name, SMALL_BYTES, 2 * PY_SPY_S, partial(dump_process, rank.pid, work))
    root = Path(order.sysroot)
    yield Item("kernel.log", LOG_BYTES, FILE_S, partial(files.kernel_log, root))
    for rank in order.ranks:
        for variable, path in files.flight_recorder(rank):
            name = f"flight-recorder/{_safe_name(rank.job)}-{rank.rank}-{rank.pid}-{variable.lower()}"
            yield Item(name, LARGE_BYTES, FILE_S, partial(files.dump, path, owner=rank.owner))
    for number, log in enumerate(dict.fromkeys(order.logs)):
        name = f"logs/{number}-{_safe_name(log.strip('/'))}"
        yield Item(name, LOG_BYTES, FILE_S, partial(files.tail, root / log.lstrip("/")))
    spool = files.Spool(order)
    yield Item("spool.jsonl", LARGE_BYTES, 2 * FILE_S, spool.last_hour)
    yield Item("devices.json", SMALL_BYTES, FILE_S, spool.newest_samples)
    yield Item("bmc-events.txt", SMALL_BYTES, BMC_S, partial(_program, work, "ipmitool", ("sel", "elist")))
    yield Item("nvidia-bug-report.log", LARGE_BYTES, BUG_REPORT_S, partial(_bug_report, work))


def _safe_name(text: str) -> str:
    """Sanitize a job or file name, so that it cannot escape the folder when the archive is unpacked."""
    return re.sub(r"[^A-Za-z0-9._-]", "_", text)[:100]


def _json(name: str, value: object) -> Item:
    return Item(name, SMALL_BYTES, FILE_S, lambda *_: (msgspec.json.encode(redacted(value)), ""))


def _rank(rank: RankProcess) -> dict[str, object]:
    return {**msgspec.to_builtins(rank), "argv": redacted_argv(rank.argv)}


def _program(work: str, name: str, arguments: Iterable[str], bytes_max: int, seconds: float) -> Collected:
    """Return a program's redacted output, or a note that it is not installed."""
    program = tools.find(name)
    if program is None:
        return b"", f"{name} is not installed on this node"
    data, problem = tools.run([program, *arguments], work, bytes_max, seconds)
    return redacted_text(data.decode(errors="replace")).encode(), problem


def _bug_report(work: str, bytes_max: int, seconds: float) -> Collected:
    """Run nvidia-bug-report.sh and decompress its report to redact it."""
    with tempfile.TemporaryDirectory(dir=work, ignore_cleanup_errors=True) as folder:
        target = Path(folder) / "nvidia-bug-report.log"
        options = ("--safe-mode", "--output-file", str(target))  # else a hung GPU may hang it
        output, problem = _program(folder, "nvidia-bug-report.sh", options, bytes_max, seconds)
        for path in (target.with_name(f"{target.name}.gz"), target):
            if path.is_file():
                with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
                    text, torn = _read_available(file, bytes_max)
                return redacted_text(text.decode(errors="replace")).encode(), problem or torn
        return (
            b"",
            problem or f"nvidia-bug-report.sh wrote no report: {output[:400].decode(errors='replace')}",
        )


def _read_available(file: gzip.GzipFile | io.BufferedReader, bytes_max: int) -> Collected:
    """Read as much as possible of a file that may be truncated."""
    text = io.BytesIO()
    try:
        # read1 returns the data before a truncation instead of raising at once.
        while chunk := file.read1(min(1 << 16, bytes_max - text.tell())):
            text.write(chunk)
    except (EOFError, gzip.BadGzipFile):
        return text.getvalue(), "truncated or damaged"
    return text.getvalue(), "" if text.tell() < bytes_max else f"truncated after {bytes_max} bytes"


def _describe_item(name: str, data: bytes, note: str) -> EvidenceItem:
    digest = hashlib.sha256(data).hexdigest() if data else ""
    return EvidenceItem(name=name, bytes=len(data), sha256=digest, note=redacted_text(note))


def _add(archive: tarfile.TarFile, name: str, data: bytes, t_unix_s: float) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mtime, entry.mode = len(data), int(t_unix_s), 0o600
    archive.addfile(entry, io.BytesIO(data))


def _remove_leftovers(folder: Path) -> None:
    """Remove what a killed collection left."""
    for leftover in (*folder.glob("*.part"), *folder.glob("work-*")):
        if leftover.is_dir():
            shutil.rmtree(leftover, ignore_errors=True)
        else:
            leftover.unlink(missing_ok=True)


def _prune_archives(folder: Path, keep: Path) -> None:
    """Delete the oldest archives beyond `ARCHIVES_KEPT`, but never the new one, whatever its mtime."""
    others = sorted((p for p in folder.glob("*.tar.gz") if p != keep), key=lambda path: path.stat().st_mtime)
    for old in others[: max(0, len(others) - ARCHIVES_KEPT + 1)]:
        with contextlib.suppress(OSError):
            old.unlink()


def dump_process(pid: int, folder: str, bytes_max: int, seconds: float) -> tuple[bytes, str]:
    """Return py-spy's frames and each thread's kernel state, and a note on what is missing.

    Raises `OSError` if the process has exited.
    """
    process = Path("/proc") / str(pid)
    argv = process.joinpath("cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    parts = [f"process {pid}: {' '.join(redacted_argv(argv))}\n", _read_proc(process / "status")]
    python, missing = _python_frames(pid, folder, bytes_max // 2, min(PY_SPY_S, seconds))
    if not python and (own := stacks_of(pid)):
        python, missing = redacted_text(own), ""
    parts += ["\n== Python\n", python or f"none: {missing}\n", "\n== threads (kernel view)\n"]
    threads = sorted(os.listdir(process / "task"), key=int)
    for thread in threads[:THREADS_MAX]:
        parts.append(f"-- thread {thread}\n")
        for name in THREAD_FILES:
            text = _read_proc(process / "task" / thread / name)
            parts.append(f"{name}: {text.rstrip()}\n" if text else "")
    if len(threads) > THREADS_MAX:
        missing = f"{missing}; truncated after {THREADS_MAX} of {len(threads)} threads".lstrip("; ")
    return "".join(parts).encode()[:bytes_max], missing


def _python_frames(pid: int, folder: str, bytes_max: int, seconds: float) -> tuple[str, str]:
    """Return the Python frames without pausing the process: a killed py-spy would leave it stopped."""
    program = tools.find("py-spy")
    if program is None:
        return "", "py-spy is not installed on this node: pip install py-spy"
    command = [program, "dump", "--nonblocking", "--pid", str(pid)]
    data, problem = tools.run(command, folder, bytes_max, seconds)
    text = redacted_text(data.decode(errors="replace"))
    return ("", f"{problem}: {text.strip()[:400]}") if problem else (text, "")


def _read_proc(path: Path) -> str:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return file.read(PROC_FILE_BYTES_MAX).decode(errors="replace")
    return ""
