"""Read what `py-spy dump` prints for a job's processes, and name the one that is not where the others are."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from gridagent.wire.runner import Activity, Stack
from gridctl.diagnose.input.fields import objects_of
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.text import blocks, sought, understood
from gridctl.diagnose.job import stacks
from gridctl.diagnose.job.frames import frame_text, is_fetching, own_frames, training_thread
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.diagnosis import diagnosis_for_rule

_WORDS = sought(" (idle)", " (active)", " (active+gil)")
_PROCESS = re.compile(r"\s*Process (?P<pid>[0-9]{1,9}): ?(?P<command>.*)")
_PARENT = re.compile(r"\s*Parent Process (?P<pid>[0-9]{1,9}):.*")
_VERSION = re.compile(r"\s*Python v[0-9].*")
_THREAD = re.compile(
    r'\s*Thread (?P<id>[0-9A-Fa-fx]{1,20}) \((?:idle|active|active\+gil)\)(?:: "(?P<name>.*)")?\s*'
)
_FRAME = re.compile(r"\s*(?P<function>\S.{0,300}?) \((?P<file>[^()]{1,500}?)(?::(?P<line>[0-9]{1,9}))?\)\s*")
#: What --locals adds below a frame.
_VARIABLE = re.compile(r"\s{6,}(?:Arguments:|Locals:|(?P<name>\w+): (?P<value>.*))")
_RANK_OPTION = re.compile(r"--(?:local[_-])?rank[= ]([0-9]{1,7})\b")
RANK_IN_NAME = re.compile(r"rank[_.=-]?([0-9]{1,7})(?![0-9])", re.IGNORECASE)
RANK_VARIABLES = ("rank", "global_rank", "world_rank")
_OF_WORKER = re.compile(r"/torch/utils/data/_utils/worker\.py")
_OF_LAUNCHER = re.compile(
    r"/torch/(?:distributed/launcher/|multiprocessing/spawn\.py:\S+ in (?:\w+\.)?join$)"
)
_PROCESSES_MAX = 65_536


@dataclass
class _Process:
    host: str
    pid: int
    rank: int = -1
    parent: int = 0
    threads: dict[str, list[str]] = field(default_factory=dict)
    main: str = ""

    @property
    def frames(self) -> list[str]:
        main = self.main or next(iter(self.threads))
        return self.threads[training_thread(self.threads, main)]

    def add_thread(self, number: str, name: str | None) -> list[str]:
        self.main = number if name == "MainThread" else self.main
        return self.threads.setdefault(number, [])


def py_spy(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Compare all stacks as those of one job. Of a process that comes twice, the last counts."""
    found = [*_printed(inputs), *_documented(inputs)]
    latest = {(one.host, one.pid or -at): one for at, one in enumerate(found) if one.threads}
    if not (taken := _ranks(list(latest.values()))):
        return
    groups = stacks.groups_of(taken)
    if not (odd := stacks.odd_groups(groups)):
        yield diagnosis_for_rule("stacks.no-odd-one", stacks.lines(groups))
        return
    events = [event_of(one) for group in odd for one in group.of]
    yield diagnosis_for_rule(
        "stacks.odd-one", [stacks.headline(groups), *stacks.lines(groups)], events=events
    )


def event_of(taken: stacks.Taken) -> dict[str, object]:
    """Return the fields that name a rank in the events of a diagnosis."""
    named = {"rank": taken.rank, "pid": taken.pid or -1, "host": taken.node or -1}
    return {key: value for key, value in named.items() if value != -1}


def _ranks(processes: Sequence[_Process]) -> list[stacks.Taken]:
    """Leave out launchers and helpers, and put the workers of a loader with their rank."""
    workers = [one for one in processes if any(map(_OF_WORKER.search, one.frames))]
    others = [one for one in processes if not any(map(_OF_WORKER.search, one.frames))]
    ranks = [one for one in others if _may_train(one.frames)] or others or workers
    numbers = [one.rank for one in ranks]
    are_local = len(set(numbers)) < len(numbers) and len({one.host for one in ranks}) == 1
    readers = [one for one in ranks if is_fetching(one.frames)]
    counts = Counter(one.host for one in readers)
    # Without its parent's id, a worker counts for the only rank of its host that waits for data.
    sole_readers = {one.host: one.pid for one in readers if counts[one.host] == 1}
    by_parent: dict[tuple[str, int], list[Stack]] = {}
    for one in workers:
        parent = one.parent or -one.rank - 1 or sole_readers.get(one.host, 0)
        by_parent.setdefault((one.host, parent), []).append(Stack(one.pid, one.frames))
    return [
        stacks.Taken(
            -1 if are_local else one.rank,
            one.host,
            Activity(),
            [
                Stack(one.pid, one.frames, is_rank=True),
                *by_parent.get((one.host, one.pid or -1 << 30), ()),
                *(by_parent.get((one.host, -one.rank - 1), ()) if one.rank >= 0 else ()),
            ],
        )
        for one in ranks
    ]


def _may_train(frames: Sequence[str]) -> bool:
    is_of_torch = any("/torch/" in frame and "/_inductor/compile_worker/" not in frame for frame in frames)
    is_driver = any("/ray/" in frame and frame.endswith((" in get", " in wait", "fit")) for frame in frames)
    is_launcher = any(map(_OF_LAUNCHER.search, frames)) or (is_driver and not is_of_torch)
    return bool(own_frames(frames) or is_of_torch) and not is_launcher


def _printed(inputs: Sequence[InputText]) -> Iterator[_Process]:
    for input_text in inputs:
        for block in blocks(input_text, *_WORDS):
            readers: dict[object, _Reader] = {}  # the lines of srun's tasks may be mixed
            for line in block.lines:
                if line.origin not in readers:
                    readers[line.origin] = _Reader(input_text.name)
                readers[line.origin].feed(line)
            for reader in readers.values():
                if any(one.threads for one in reader.processes):
                    understood(*reader.lines)
                    yield from reader.processes


class _Reader:
    def __init__(self, file: str) -> None:
        self.processes: list[_Process] = []
        self.lines: list[Line] = []  #: those that are py-spy's
        self._named_rank = int(named[1]) if (named := RANK_IN_NAME.search(file)) else -1
        self._frames: list[str] | None = None

    def feed(self, line: Line) -> None:
        if len(self.processes) > _PROCESSES_MAX:
            return
        if process := _PROCESS.fullmatch(line):
            self._begin(line, int(process["pid"]), process["command"])
        elif thread := _THREAD.fullmatch(line):
            if not self.processes or (thread["name"] == "MainThread" and self.processes[-1].main):
                self._begin(line, int(thread["id"]) if thread["id"].isdecimal() else 0, "")
            self._frames = self.processes[-1].add_thread(thread["id"], thread["name"])
        elif self.processes and (parent := _PARENT.fullmatch(line)):
            self.processes[-1].parent = int(parent["pid"])
        elif self._frames is not None and (frame := _FRAME.fullmatch(line)) and ": " not in frame["function"]:
            if frame["line"] and frame["file"].endswith((".py", ">")):  # --native adds others
                self._frames.append(frame_text(frame["file"], frame["line"], frame["function"]))
        elif self._frames is not None and (variable := _VARIABLE.fullmatch(line)):
            is_rank = variable["name"] in RANK_VARIABLES and re.fullmatch("[0-9]{1,7}", variable["value"])
            if is_rank and self.processes[-1].rank < 0:
                self.processes[-1].rank = int(variable["value"])
        elif not _VERSION.fullmatch(line):
            return
        self.lines.append(line)

    def _begin(self, line: Line, pid: int, command: str) -> None:
        option = _RANK_OPTION.search(command)
        rank = line.origin.rank if line.origin.rank is not None else self._named_rank
        self.processes.append(_Process(line.host, pid, int(option[1]) if option and rank < 0 else rank))
        self._frames = None


def _documented(inputs: Sequence[InputText]) -> Iterator[_Process]:
    """Read the output of `py-spy dump --json`."""
    processes: dict[tuple[str, int], _Process] = {}
    for input_text, thread in objects_of(inputs, "owns_gil"):
        frames, pid = thread.get("frames"), thread.get("pid")
        if "owns_gil" not in thread or not isinstance(frames, list) or not isinstance(pid, int):
            continue
        rank = int(named[1]) if (named := RANK_IN_NAME.search(input_text.name)) else -1
        process = processes.setdefault((input_text.name, pid), _Process("", pid, rank))
        process.add_thread(str(thread.get("thread_id")), str(thread.get("thread_name")))[:] = [
            frame_text(str(one.get("filename")), one.get("line"), str(one.get("name")))
            for one in frames
            if isinstance(one, dict)
        ]
        understood(input_text)
    return iter(processes.values())
