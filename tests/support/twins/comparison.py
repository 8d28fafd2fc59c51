"""List the differences between two runs of a job."""

import csv
import enum
import hashlib
import json
import pickle
import re
import types
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from support.twins.running import Run

#: Keys and columns whose values measure the time or the machine. Only their presence is compared.
_MEASURED = re.compile(
    r"_runtime$|_per_second$|_preparation_time$|_mem_[cg]pu|^DeviceStatsMonitor\."  # Trainer, Lightning
    r"|^time_elapsed$|^(train|validate|test|predict)[/|](time$|.*_per_sec$)"
)
#: The reports of Lightning's profilers, which hold nothing but times.
_PROFILE = re.compile(r"\.pt\.trace\.json$|^(fit|test|predict)-.*\.txt$")
_LOG = re.compile(
    r"(^|/)((losses|notes|events|hooks)-\d+\.txt|open-\d+\.log|metrics\.csv|events\.out\.tfevents)$"
)
#: Lightning begins another such folder whenever it resumes by itself.
_VERSION = re.compile(r"version_\d+")
_NUMBERED = re.compile(r"checkpoint-\d|(epoch|step)=\d")
_TIME_IN_NAME = re.compile(r"\d{13,}")
#: Lightning's default log if TensorBoard is installed. The rest of the name is time, host and process.
_EVENTS = "events.out.tfevents"
_SAVED_BY_TORCH = (".pt", ".pth", ".bin", ".ckpt")
_SCALARS = (str, bytes, int, float, complex, type(None), enum.Enum, Path)


def differences(expected: Run, found: Run) -> list[str]:
    """Return a line for each of status, starts, losses and files that differs."""
    lines = []
    if found.status != expected.status:
        lines.append(f"status: {found.status}, not {expected.status}")
    if found.starts != expected.starts:
        lines.append(f"starts: of ranks {found.starts}, not {expected.starts}")
    for name, losses in expected.losses().items():
        others = found.losses().get(name, [])
        if others != losses:
            pairs = enumerate(zip(losses, others, strict=False))
            first = next((at for at, (one, other) in pairs if one != other), min(len(losses), len(others)))
            lines.append(f"{name}: {len(others)} against {len(losses)}, which part at batch {first}")
    return lines + differing_files(expected.work, found.work)


def differences_after_faults(expected: Run, found: Run, *, is_repeatable: bool) -> list[str]:
    """Return a line for each file that is lost or differs, the final weights first.

    Steps are repeated after a fault, and so are their lines in logs. A job that is not repeatable has other
    numbers in each run, which may also decide at which steps it saves.
    """
    versions = {_without_place(name) for name in _files(found.work)}
    lines = []
    for line in differing_files(expected.work, found.work):
        name, _, what = line.partition(": ")
        if what == "missing":
            is_wrong = _without_place(name) not in versions and (is_repeatable or not _NUMBERED.search(name))
        else:
            is_wrong = is_repeatable and not _LOG.search(name) and what != "not written under torchrun"
        if is_wrong:
            lines.append(line)
    return sorted(lines, key=lambda line: not line.startswith("final-"))


def _without_place(name: str) -> str:
    """Lightning names a profiler's report by the local rank, and a swapped job has a node for each rank."""
    return re.sub(r"/fit-[0-9]+-", "/fit-", _VERSION.sub("", name))


def differing_files(expected: Path, found: Path) -> list[str]:
    ours = _files(found)
    theirs = _files(expected)
    lines = [f"{name}: missing" for name in theirs if name not in ours]
    lines += [f"{name}: not written under torchrun" for name in ours if name not in theirs]
    for name in (name for name in theirs if name in ours):
        wanted = dict(_leaves(_read(theirs[name])))
        got = dict(_leaves(_read(ours[name])))
        if keys := [key for key in wanted | got if wanted.get(key) != got.get(key)]:
            values = f"{got.get(keys[0], 'absent'):.200}, not {wanted.get(keys[0], 'absent'):.200}"
            lines.append(f"{name}: {len(keys)} differ, first {keys[0]}: {values}")
    return lines


def _files(work: Path) -> dict[str, Path]:
    """Return all files and folders but gridctl's own and Python's, by their names."""
    found = {}
    for path in sorted(work.rglob("*")):
        name = path.relative_to(work)
        if name.name.startswith(_EVENTS):
            name = name.with_name(_EVENTS)
        if name.parts[0] != ".gridctl" and "__pycache__" not in name.parts:
            found[_TIME_IN_NAME.sub("TIME", str(name))] = path
    return found


def _read(path: Path) -> Any:
    try:
        return _decode(path)
    except Exception as error:  # a torn file is a difference, and no failure of the comparison
        return f"unreadable: {type(error).__name__}, {hashlib.sha256(path.read_bytes()).hexdigest()}"


def _decode(path: Path) -> Any:
    if path.is_symlink():
        return f"a link to {path.readlink()}"
    if path.is_dir() or _PROFILE.search(path.name):
        return None
    if path.name.startswith(_EVENTS):
        return _logged_scalars(path.parent)
    if path.suffix in _SAVED_BY_TORCH:
        import torch

        return torch.load(path, map_location="cpu", weights_only=False, pickle_module=_LENIENT_PICKLE)
    if path.suffix == ".safetensors":
        import safetensors.torch

        return safetensors.torch.load(path.read_bytes())
    if path.suffix == ".json":
        return json.loads(path.read_text())
    if path.suffix == ".csv":
        return list(csv.DictReader(path.read_text().splitlines()))
    return path.read_text(errors="backslashreplace").split("\n")


def _logged_scalars(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """Return the steps and values in all of a folder's TensorBoard files, by tag."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder), {"scalars": 0}, purge_orphaned_data=False).Reload()
    return {tag: [(one.step, one.value) for one in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


class _Unpickler(pickle.Unpickler):
    """Makes plain objects of the classes that only the script has."""

    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(module, name)
        except (ImportError, AttributeError):
            return type(name, (), {"__module__": module})


_LENIENT_PICKLE = types.SimpleNamespace(__name__="pickle", Unpickler=_Unpickler, load=pickle.load)


def _leaves(value: Any, key: str = "", above: tuple[int, ...] = ()) -> Iterator[tuple[str, str]]:
    """Yield the place and an exact text of each number, string and tensor in a value."""
    if id(value) in above:
        return
    text, parts = _split(value)
    yield key, text
    for name, part in parts.items():
        if _MEASURED.search(str(name)):
            yield f"{key}[{name}]", "measured"
        else:
            yield from _leaves(part, f"{key}[{name}]", (*above, id(value)))


def _split(value: Any) -> tuple[str, Mapping[Any, Any]]:
    """Return a value's own text, and its parts."""
    kind = type(value).__name__
    if isinstance(value, _SCALARS):
        return repr(value), {}
    if isinstance(value, Mapping):
        return kind, value
    if isinstance(value, list | tuple):
        return kind, dict(enumerate(value))
    if isinstance(value, set | frozenset):
        return repr(sorted(map(repr, value))), {}
    if hasattr(value, "__qualname__"):  # a class or a function
        return f"{value.__module__}.{value.__qualname__}", {}
    if hasattr(value, "__tensor_flatten__"):
        return kind, {name: getattr(value, name) for name in value.__tensor_flatten__()[0]}
    if hasattr(value, "dtype") and hasattr(value, "shape"):
        digest = hashlib.sha256(repr(value.tolist()).encode()).hexdigest()[:12]
        return f"{value.dtype}{list(value.shape)} {digest}", {}
    if hasattr(value, "__dict__"):
        return kind, vars(value)
    return repr(value), {}
