"""Play a recording to the console in place of the controller, with speed control, pause and seek."""

import queue
import re
import threading
import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, TypeVar

from gridagent.common import duration
from gridctl.errors import UsageError
from gridctl.model.display.live import FleetPicture, Live, update_between
from gridctl.tui.data.times import utc

if TYPE_CHECKING:  # imports all of detection, which only a replay needs
    from gridctl.replay.player import SeekableReplay

T = TypeVar("T")

#: Records that a seek reads before it lets keys and queries run: a few milliseconds.
SLICE_RECORDS = 100
#: Threads take turns, so a seek would halve the speed of a busy console. It steps aside for this long.
_ASIDE_S, _BUSY_S = 0.03, 0.0005
SPEEDS = (1, 10, 60, 600)
#: Interval between updates; a seek is sent immediately.
TICK_S = 0.5
_MINUTES_SECONDS = re.compile(r"([0-9]{1,6}):([0-9]{2})")  # as a player shows its position
END_S = float("inf")


def parse_offset(text: str, now_s: float) -> float:
    """Return the offset for start, end, +10m, -30s, 90s, 2:14 or 1:02:14. Raises `UsageError`."""
    text = text.strip()
    if text in ("start", "end"):
        return 0.0 if text == "start" else END_S
    sign, span = (text[0], text[1:]) if text[:1] in ("+", "-") else ("", text)
    if match := _MINUTES_SECONDS.fullmatch(span):
        span = f"{match[1]}m{match[2]}s"
    try:
        span_s = float(duration.parse_s(span, "s"))
    except ValueError:
        raise UsageError(
            f"seek {text[:40]!a}: use start, end, +10m, -30s, or an offset: 1h30m, 2:14, 1:02:14"
        ) from None
    return max(0.0, now_s + (-span_s if sign == "-" else span_s)) if sign else span_s


def _others_cpu_s() -> float:
    return time.process_time() - time.thread_time()


class Player:
    """`listen` is for a `Feed`. All other methods may be called from any thread and apply at once."""

    def __init__(
        self,
        timeline: "SeekableReplay",
        name: str,
        clock: Callable[[], float] = time.monotonic,
        done: Callable[[], object] = lambda: None,
        note: str = "",
    ) -> None:
        """`done` is called at the end. `note` says what the recording lacks."""
        self.name, self.note = name, note
        self._done = done
        self.speed, self.paused = SPEEDS[0], False
        self._timeline, self._clock = timeline, clock
        self._commands: queue.Queue[Callable[[], Iterator[None]] | None] = queue.Queue()
        self._moving = threading.Lock()
        self._wanted = object()  # replaced to abandon the seeks that were asked for so far
        self._target_s: float | None = None  # of the unfinished `seek`
        self._progress = ""

    def read(self, query: "Callable[[SeekableReplay], T]") -> T:
        """Query the recording between two records. This waits, so it is for a thread."""
        with self._moving:
            return query(self._timeline)

    def pause(self) -> None:
        """Pause or resume. A seek that shows its progress stops where it is."""
        self.paused = bool(self._progress) or not self.paused
        if self._progress:
            self._wanted, self._target_s = object(), None

    def faster(self, by: int) -> None:
        """Switch to the next speed (1) or the previous one (-1)."""
        self.speed = SPEEDS[max(0, min(len(SPEEDS) - 1, SPEEDS.index(self.speed) + by))]

    def seek(self, text: str) -> None:
        """Jump to a time. Raises `UsageError` if `text` is not one."""
        from_s = self._target_s
        to_s = parse_offset(text, self._timeline.t_s if from_s is None or from_s == END_S else from_s)
        wanted = self._wanted = object()
        self._target_s = to_s
        self._commands.put(lambda: self._seek(to_s, wanted))

    def event(self, by: int) -> None:
        """Jump to the next finding or decision, or (-1) the previous one."""
        wanted = self._wanted
        self._commands.put(lambda: self._seek(None if by > 0 else self._timeline.previous_event_s(), wanted))

    def end(self) -> None:
        """Stop the replay."""
        self._wanted = object()
        self._commands.put(None)

    def listen(self) -> Iterator[Live]:
        """Yield updates until `end`. A slow machine falls behind the set speed rather than skip any."""
        before: FleetPicture | None = None
        try:
            for _ in self._moments():
                now = self.read(lambda timeline: timeline.picture())
                yield update_between(before, now)
                before = now
        finally:
            self.close()

    def close(self) -> None:
        """Release the recording. `listen` does so when it ends."""
        self._timeline.close()
        self._done()

    def _moments(self) -> Iterator[None]:
        """Carry out the commands, and yield whenever an update is due."""
        at_s = self._clock()
        while True:
            yield
            try:
                command = self._commands.get(timeout=TICK_S)
            except queue.Empty:
                command = self._advance
            if command is None:
                return
            self._passed_s, at_s = min(self._clock() - at_s, 4 * TICK_S), self._clock()
            yield from command()
            if command != self._advance:
                at_s = self._clock()  # the time spent seeking was not spent playing

    _passed_s = 0.0

    def _advance(self) -> Iterator[None]:
        if not self._timeline.ended:
            wanted, to_s = self._wanted, self._timeline.t_s + self._passed_s * self.speed
            yield from self._sliced(
                self._timeline.seeking(to_s), lambda: wanted is self._wanted and not self.paused
            )

    def _seek(self, to_s: float | None, wanted: object) -> Iterator[None]:
        """Seek to a time, or (None) the next event."""
        timeline = self._timeline
        steps = timeline.seeking_next_event() if to_s is None else timeline.seeking(to_s)
        from_s = timeline.t_s if to_s is None or to_s > timeline.t_s else 0.0
        try:
            for _ in self._sliced(steps, lambda: wanted is self._wanted):
                timed = to_s and to_s != END_S
                share = (timeline.t_s - from_s) / (to_s - from_s) if to_s and timed else timeline.read_share
                self._progress = f"SEEKING {min(share, 0.99):.0%}"
                yield
        finally:
            self._progress = ""
            if wanted is self._wanted:
                self._target_s = None

    def _sliced(self, steps: Iterator[None], is_wanted: Callable[[], bool]) -> Iterator[None]:
        """Take the steps while they are wanted, and yield every `TICK_S`."""
        due_s = self._clock() + TICK_S
        others_s = _others_cpu_s()
        while is_wanted():
            with self._moving:
                if len(list(islice(steps, SLICE_RECORDS))) < SLICE_RECORDS:
                    return
            before_s, others_s = others_s, _others_cpu_s()
            time.sleep(_ASIDE_S if others_s - before_s > 2 * _BUSY_S else _BUSY_S)
            if self._clock() >= due_s:
                yield
                due_s = self._clock() + TICK_S

    @property
    def status_text(self) -> str:
        """Return the status text: the recording's time, the offset, and the speed or state."""
        timeline = self._timeline
        how = "ENDED" if timeline.ended else "PAUSED" if self.paused else f"x{self.speed}"
        clock = utc(timeline.start_unix_s + timeline.t_s)
        minutes, seconds = divmod(int(timeline.t_s), 60)
        return f"REPLAY {clock}  +{minutes}:{seconds:02}  {self._progress or how}"
