"""Find the checkpoints of a script that says nothing of them, by the names of its files."""

from __future__ import annotations

import contextlib
import heapq
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from gridagent.inject.constants import START_FOLDER

_NAME = re.compile(
    r"(ckpt|checkpoint|snapshot|global_step[0-9]|iter_[0-9])"
    r"|\.(pt|pth|ptl|safetensors|distcp|msgpack|npz|pkl|h5|keras|nemo|pdparams)([._-][\w.]*)?$",
    re.IGNORECASE,
)
NOT_STATE = re.compile(r"\.(log|out|err|py|pyc|jsonl|csv|lock|wandb)$|tfevents")
#: A start-up may prepare such files, in the same formats.
_DATA = re.compile(r"data|cache|token|vocab|index|stats|embed|feature|sample|pred", re.IGNORECASE)
_DRAFT = re.compile(r"(^|[._-])(te?mp|part|partial|incomplete)([._-]|$)")
#: All files in such a folder make one checkpoint.
_OF_ONE_STEP = re.compile(r"(ckpt|checkpoint|snapshot|step|iter|epoch)[a-z]?[-_=]?[0-9]+$", re.IGNORECASE)
#: So do the files beside one of these, which Accelerate, Trainer and torch's sharded format write.
_PART = re.compile(r"/(random_states_[0-9]+\.pkl|rng_state(_[0-9]+)?\.pth|[^/]*\.distcp)$")
_FIRST_OF_ACCELERATE = re.compile(r"/(model\.safetensors|pytorch_model\.bin|optimizer\.bin)$")
_SKIPPED = ("__pycache__", "site-packages", "node_modules", "wandb")
#: Limits of one scan, so that it costs a shared file system few lookups.
_ENTRIES_MAX, _DEPTH_MAX = 2000, 5
#: One that is smaller than this share of the largest is torn, or has only the weights.
_SIZE_SHARE_MIN = 0.6
_ZIP_START, _ZIP_END, _ZIP_END_BYTES_MAX = b"PK\x03\x04", b"PK\x05\x06", 1 << 16
#: The first name in an archive from `torch.save` ends so, within this many bytes.
_TORCH_NAME, _TORCH_NAME_BYTES = b"/data.pkl", 320
#: In the job's folder for saves: the folders into which the script was seen to save, one on each line.
FOLDERS_FILE = "script-folders"


class Checkpoint(NamedTuple):
    """A file, or a folder with all the files of one step."""

    modified_ns: int
    path: str
    size_bytes: int
    files: Sequence[str]


def is_checkpoint(path: str) -> bool:
    """Return whether a file's name, or that of its folder, suggests a checkpoint."""
    return bool(_NAME.search("/".join(path.split("/")[-2:])) and not NOT_STATE.search(path))


def is_state(path: str) -> bool:
    """Like `is_checkpoint`, but not for a file that is named like data."""
    if _OF_ONE_STEP.search(os.path.dirname(path)):
        return not NOT_STATE.search(path)
    return is_checkpoint(path) and not _DATA.search(os.path.basename(path))


def holds_state(path: str) -> bool:
    """Like `is_state`, but it also knows an existing file from `torch.save` that has an unusual name."""
    if is_state(path):
        return True
    if NOT_STATE.search(path) or _DATA.search(os.path.basename(path)) or not os.path.isfile(path):
        return False
    with contextlib.suppress(OSError), open(path, "rb") as file:
        start = file.read(_TORCH_NAME_BYTES)
        return start.startswith(_ZIP_START) and _TORCH_NAME in start
    return False


def folders_named_by(argv: Sequence[str]) -> list[str]:
    """Return the words of a command that may be folders, and then the working folder."""
    named = (word.rpartition("=")[2] for word in argv[1:])
    return [os.path.abspath(path) for path in (*(word for word in named if word and word[0] != "-"), ".")]


def scan(folders: Sequence[str], holds: Callable[[str], bool]) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the files below these folders that `holds` accepts. Folders that changed last are read first."""
    left = _ENTRIES_MAX
    seen = set()
    pending = [(-(2**63) + at, 0, folder) for at, folder in enumerate(folders)]
    while pending and left > 0:
        _, depth, folder = heapq.heappop(pending)
        if folder in seen:
            continue
        seen.add(folder)
        for entry in _entries(folder):
            left -= 1
            with contextlib.suppress(OSError):
                if not entry.is_dir():
                    if holds(entry.path):
                        yield entry.path, entry.stat()
                elif depth < _DEPTH_MAX and entry.name[0] != "." and entry.name not in _SKIPPED:
                    heapq.heappush(pending, (-entry.stat().st_mtime_ns, depth + 1, entry.path))


def _entries(folder: str) -> list[os.DirEntry[str]]:
    """List a folder's first entries. The limit keeps a data set from being listed in full."""
    with contextlib.suppress(OSError, ValueError), os.scandir(folder) as entries:
        return [entry for entry, _ in zip(entries, range(_ENTRIES_MAX // 4))]
    return []


def job_began_ns() -> int | None:
    """Return when the job was first launched, by the file system's clock; None without `gridctl launch`."""
    if start_folder := os.environ.get(START_FOLDER):
        with contextlib.suppress(OSError):
            return os.stat(os.path.join(os.path.dirname(start_folder), "1", "start.json")).st_mtime_ns
    return None


def of_job(saves_folder: str, argv: Sequence[str], since_ns: int) -> list[Checkpoint]:
    """Like `written_since`, where the script was seen to save, or else where its command suggests."""
    seen = seen_folders(saves_folder) if saves_folder else []
    return written_since(seen or folders_named_by(argv), since_ns, are_exact=bool(seen))


def seen_folders(saves_folder: str) -> list[str]:
    """Return the folders of `FOLDERS_FILE`."""
    with contextlib.suppress(OSError), open(os.path.join(saves_folder, FOLDERS_FILE), "rb") as file:
        return sorted({os.fsdecode(line) for line in file.read().splitlines()})
    return []


def written_since(folders: Sequence[str], since_ns: int, *, are_exact: bool = False) -> list[Checkpoint]:
    """Return the checkpoints below these folders that are newer, the newest first.

    If the folders `are_exact`, one in a folder further below is taken for another job's.
    """
    parts: dict[str, list[tuple[str, os.stat_result]]] = {}
    files_found = list(scan(folders, lambda path: not NOT_STATE.search(path)))
    of_parts = {os.path.dirname(path) for path, _ in files_found if _PART.search(path)} - {os.getcwd()}
    for path, found in files_found:
        folder = os.path.dirname(path)
        if not (
            is_state(path) or folder in of_parts or (found.st_mtime_ns >= since_ns and holds_state(path))
        ):
            continue
        whole = _folder_of_step(path, folders) or (folder if folder in of_parts else path)
        is_foreign = are_exact and whole not in folders and os.path.dirname(whole) not in folders
        if not (is_foreign or _DRAFT.search(os.path.basename(whole)) or os.path.islink(whole)):
            parts.setdefault(whole, []).append((path, found))
    checkpoints = (
        Checkpoint(
            max(found.st_mtime_ns for _, found in files),
            whole,
            sum(found.st_size for _, found in files),
            [path for path, _ in files],
        )
        for whole, files in parts.items()
    )
    return sorted((one for one in checkpoints if one.modified_ns >= since_ns), reverse=True)


def folder_of_series(path: str) -> str:
    """Return the folder that has a checkpoint's file, and the checkpoints of other steps too."""
    return os.path.dirname(_folder_of_step(path, [os.getcwd()]) or path)


def _folder_of_step(path: str, tops: Sequence[str]) -> str:
    """Return the outermost folder above a file that is named after a step; "" if there is none."""
    found = ""
    while (folder := os.path.dirname(path)) not in (path, *tops):
        found = folder if _OF_ONE_STEP.search(folder) else found
        path = folder
    return found


def newest_complete(checkpoints: Sequence[Checkpoint]) -> Checkpoint | None:
    """Return the newest of these that was written to its end. They are sorted as by `written_since`."""
    least_bytes = _SIZE_SHARE_MIN * max((one.size_bytes for one in checkpoints), default=0)
    for at, checkpoint in enumerate(checkpoints):
        series = series_of(checkpoint.path)
        before = [one for one in checkpoints[at + 1 :] if series_of(one.path) == series]
        lacks_files = bool(before) and len(checkpoint.files) < len(before[0].files)
        if checkpoint.size_bytes >= least_bytes and not lacks_files and is_whole(checkpoint, before[:1]):
            return checkpoint
    return None


def series_of(path: str) -> str:
    """Return what a path has in common with those of other steps."""
    return re.sub("[0-9]+", "", path)


def is_whole(checkpoint: Checkpoint, before: Sequence[Checkpoint] = ()) -> bool:
    """Return whether nothing shows that its save was cut short. `before` has the last one of its series."""
    try:
        endings = [has_its_end(path) for path in checkpoint.files]
        if _mixes_two_saves(checkpoint):
            return False
    except OSError:
        return False
    if any(path.endswith(".distcp") for path in checkpoint.files):  # its index is written last
        return any(path.endswith("/.metadata") for path in checkpoint.files) and False not in endings
    has_shrunk = any(checkpoint.size_bytes < 0.95 * one.size_bytes for one in before)
    return False not in endings and not (None in endings and has_shrunk)


def _mixes_two_saves(checkpoint: Checkpoint) -> bool:
    """Return whether Accelerate was overwriting the folder. It saves the generators after the weights."""
    generators = [path for path in checkpoint.files if path.endswith("/random_states_0.pkl")]
    weights = [path for path in checkpoint.files if _FIRST_OF_ACCELERATE.search(path)]
    return any(os.stat(one).st_mtime_ns > os.stat(last).st_mtime_ns for one in weights for last in generators)


def has_its_end(path: str) -> bool | None:
    """Return whether a file is whole; None if its format does not show that. Raises `OSError`."""
    with open(path, "rb") as file:
        size_bytes = os.fstat(file.fileno()).st_size
        start = file.read(8)
        if start.startswith(_ZIP_START):  # as from torch.save and numpy.savez
            file.seek(max(0, size_bytes - _ZIP_END_BYTES_MAX))
            return _ZIP_END in file.read()
        if not path.endswith(".safetensors"):
            return (
                None if len(start) >= len(_ZIP_START) or not _NAME.search(os.path.basename(path)) else False
            )
        header_bytes = int.from_bytes(start, "little")
        try:
            tensors = json.loads(file.read(min(header_bytes, size_bytes))).values()
            data_bytes = max((one["data_offsets"][1] for one in tensors if "data_offsets" in one), default=0)
        except (ValueError, AttributeError, TypeError):
            return False
        return bool(size_bytes >= len(start) + header_bytes + data_bytes)
