"""What is kept of a dump of torch's flight recorder. A job may have thousands, of a megabyte each. Pure."""

import re
from collections.abc import Sequence
from itertools import islice
from typing import Any, NamedTuple

import msgspec

#: Of each group: the first collectives that are not over, and the last ones that are.
_OPEN_MAX, _OVER_MAX = 32, 4
_FRAMES_MAX, _DIMENSIONS_MAX = 64, 16
#: All ranks must give these the same sizes.
_EVEN = re.compile("all_?reduce|broadcast|_base")
_MESSAGE = re.compile(r"(?:send|recv) [0-9]+(?:->|<-)([0-9]{1,7})")
#: A file, a line and a function.
Frame = tuple[str, int, str]


class Call(NamedTuple):
    """A collective, with what must be equal on all ranks."""

    name: str
    sizes: str

    def __str__(self) -> str:
        return f"{self.name} {self.sizes}".strip()


class Progress(msgspec.Struct, array_like=True, gc=False):
    """How far one rank has come in one group. -1: unknown."""

    enqueued: int = -1
    completed: int = -1
    calls: dict[int, Call] = {}  #: by their number
    has_messages: bool = False  #: it sends to single ranks
    open_peers: list[int] = []  #: those of the messages that are not over, by their rank in the group
    frames: list[Frame] = []  #: of its last call, innermost first


class Configured(NamedTuple):
    """A group, as all its ranks know it."""

    purpose: str
    ranks: str  #: such as "[0, 4]"


class Dump(msgspec.Struct, array_like=True, gc=False):
    """One rank's dump. The *number* of a group is the rank's own, and its *name* that of all ranks."""

    rank: int | None
    configured: dict[str, Configured]  #: by name, in the order in which they were made
    progress: dict[str, Progress]  #: by number
    names: dict[str, str]  #: by number, as far as entries show them
    frames: list[Frame]  #: of its last call

    @property
    def layout(self) -> object:
        """What is equal for two ranks that give their groups the same numbers."""
        return frozenset(self.progress), tuple(group.purpose for group in self.configured.values())


def dump_of(document: object) -> Dump | None:
    """Return what counts of a loaded dump; None if it is something else."""
    if not isinstance(document, dict) or not ("pg_config" in document or "pg_status" in document):
        return None
    try:
        return _dump(document)
    except (AttributeError, LookupError, TypeError, ValueError, OverflowError):
        return None


def _dump(document: dict[str, Any]) -> Dump:
    entries = document.get("entries") or []
    progress = {
        str(number): Progress(_counter(status, "enqueued"), _counter(status, "completed"))
        for number, status in (document.get("pg_status") or {}).items()
    }
    by_number: dict[object, list[dict[str, Any]]] = {}
    for entry in entries:
        by_number.setdefault(entry.get("pg_id", 0), []).append(entry)
    names = {}
    for number, own in by_number.items():
        named = own[-1].get("process_group") or own[-1].get("pg_name") or [number]
        names[str(number)] = str(named if isinstance(named, str) else named[0])
        _add_entries(progress.setdefault(str(number), Progress()), own)
    groups = sorted((document.get("pg_config") or {}).items(), key=lambda pair: (len(pair[0]), pair[0]))
    configured = {
        name: Configured(str(one.get("desc", "")), str(one.get("ranks", ""))) for name, one in groups
    }
    rank = document.get("rank", document.get("global_rank"))
    frames = _frames(entries[-1]) if entries else []
    return Dump(rank if type(rank) is int else None, configured, progress, names, frames)


def _counter(status: dict[str, Any], state: str) -> int:
    return int(status.get(f"last_{state}_collective", -1))


def _add_entries(progress: Progress, entries: Sequence[dict[str, Any]]) -> None:
    first_open = len(entries)
    while first_open and not _is_over(entries[first_open - 1]):
        first_open -= 1
    for index in range(max(0, first_open - _OVER_MAX), min(len(entries), first_open + _OPEN_MAX)):
        entry = entries[index]
        name = str(entry.get("profiling_name", "")).rpartition(":")[2]
        if message := _MESSAGE.match(name):
            progress.open_peers += [int(message[1])] if index >= first_open else []
        if message or entry.get("is_p2p"):
            progress.has_messages = True
        else:
            progress.calls[_number(entry)] = Call(name, _sizes(entry) if _EVEN.search(name) else "")
    if progress.enqueued < 0:  # an older torch has no counters
        progress.enqueued = _number(entries[-1])
        progress.completed = _number(entries[first_open - 1]) if first_open else _number(entries[0]) - 1
    progress.frames = _frames(entries[-1])


def _is_over(entry: dict[str, Any]) -> bool:
    return bool(entry.get("retired")) or entry.get("state") == "completed"


def _number(entry: dict[str, Any]) -> int:
    return int(entry.get("collective_seq_id", entry.get("seq_id", -1)))


def _sizes(entry: dict[str, Any]) -> str:
    """Only the first tensor is read, as plain numbers: a nested value could take for ever to print."""
    size = list(map(int, islice((entry.get("input_sizes") or [()])[0], _DIMENSIONS_MAX)))
    return f"{size} {str.strip((entry.get('input_dtypes') or [''])[0])[:40]}".strip()


def _frames(entry: dict[str, Any]) -> list[Frame]:
    frames = islice(entry.get("frames") or (), _FRAMES_MAX)
    return [(str(frame["filename"]), int(frame["line"]), str(frame["name"])) for frame in frames]
