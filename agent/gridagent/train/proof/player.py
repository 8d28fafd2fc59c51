"""The spare's end of shadow steps: answer the script's collectives from the recording, and compare."""

import threading
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import Tensor

from gridagent.train.collectives.failures import finished_work
from gridagent.train.proof import tape
from gridagent.train.proof.comparison import Observation, Pass, PendingMark
from gridagent.train.proof.tape import Call, End, StepEnd
from gridagent.train.rank.inventory import RankState
from gridagent.train.transport.interface import Transport


class Recording:
    """What has arrived of a recording. A thread takes it off the link, so that the rank need not wait."""

    def __init__(self, transport: Transport, bytes_max: int) -> None:
        self.calls: dict[int, tuple[Call, list[Tensor]]] = {}
        self.steps: dict[int, StepEnd] = {}
        self.end: End | None = None
        self.is_whole = True  #: nothing was dropped, so it can be played again
        self._bytes_max, self._held_bytes = bytes_max, 0
        self._played, self._is_awaited = 0, False
        self._changed = threading.Condition()
        threading.Thread(target=self._receive, args=(transport,), name="gridagent-tape", daemon=True).start()

    def _receive(self, transport: Transport) -> None:
        while self.end is None:
            try:
                message, results = tape.receive(transport)
            except Exception as error:  # the rank is gone
                message, results = End(f"the recording broke off: {error}"), []
            with self._changed:
                if isinstance(message, Call):
                    self.calls[message.index] = message, results
                    self._held_bytes += sum(tensor.nbytes for tensor in results)
                elif isinstance(message, StepEnd):
                    self.steps[message.step] = message
                else:
                    self.end = message
                self._changed.notify_all()
                self._changed.wait_for(self._has_room)

    def _has_room(self) -> bool:
        for index in (
            [index for index in self.calls if index < self._played]
            if self._held_bytes > self._bytes_max
            else ()
        ):
            self._held_bytes -= sum(tensor.nbytes for tensor in self.calls.pop(index)[1])
            self.is_whole = False
        return self._held_bytes <= self._bytes_max or self._is_awaited or self.end is not None

    def wait_for(self, is_there: Callable[[], object], played: int) -> None:
        """Wait until something has arrived, or the recording has ended. `played` calls are done."""
        with self._changed:
            self._played, self._is_awaited = played, not is_there()
            self._changed.notify_all()
            self._changed.wait_for(lambda: is_there() or self.end)
            self._is_awaited = False

    def send(self, transport: Transport) -> None:
        """Pass a whole recording on. Raises `ChannelError`."""
        for call, results in self.calls.values():
            tape.send(transport, call, results)
        for step in self.steps.values():
            tape.send(transport, step, [])
        tape.send(transport, self.end or End(), [])


class Player:
    """One pass through a recording, in the training thread. `is_playing` is false once it has no more use."""

    def __init__(
        self, state: RankState, recording: Recording, step: int, steps: int, skipped: Collection[str]
    ) -> None:
        self.is_playing = True
        self.stopped = ""  #: why it has ended early, if it has not diverged
        self._state, self._recording, self._skipped = state, recording, skipped
        self._first_step = self._step = step
        self._steps, self._trainer, self._calls = steps, threading.get_ident(), 0
        self._observations: list[Observation] = []
        self._diverged, self._same_random = "", True

    def result(self) -> Pass:
        seen = [one for one in self._observations if one.step < self._step or self._diverged]
        return Pass(self._first_step, self._step - self._first_step, seen, self._diverged, self._same_random)

    def stop(self, why: str) -> None:
        """End the pass without a difference."""
        if self.is_playing:
            self.is_playing, self.stopped = False, why

    def _diverge(self, ours: str, theirs: str) -> None:
        self.is_playing = False
        self._diverged = f"in step {self._step}, the spare {ours} where the rank {theirs}"

    def answer(self, group: Any, method: str, args: tuple[Any, ...]) -> Any:
        """Return finished work with the recorded results; None if the fake group is to answer."""
        found = tape.describe(group, method, args, self._trainer, self._skipped) if self.is_playing else None
        if found is None:
            return None
        recording, index, self._calls = self._recording, self._calls, self._calls + 1

        def is_beyond() -> bool:
            return self._step in recording.steps and index >= recording.steps[self._step].calls

        recording.wait_for(lambda: index in recording.calls or is_beyond(), index)
        if is_beyond():
            self._diverge(f"calls {found.name}", "has ended the step")
        elif index not in recording.calls:
            self.stop(recording.end.why if recording.end else "")
        elif self._compare(found, *recording.calls[index]) and method != "monitored_barrier":
            return None if method == "recv_anysource" else finished_work(args)
        return None

    def _compare(self, found: tape.Collective, call: Call, results: list[Tensor]) -> bool:
        shapes = [
            [(tensor.dtype, tensor.shape) for tensor in tensors] for tensors in (found.results, results)
        ]
        if call.name != found.name or len(call.sent) != len(found.sent):
            self._diverge(f"calls {found.name}", f"calls {call.name}")
        elif found.name.startswith("recv_anysource"):
            self.stop("the script receives from any rank, and which one that was is not recorded")
        elif shapes[0] != shapes[1]:
            self._diverge(f"expects other shapes from {found.name}", "got them")
        if not self.is_playing:
            return False
        for theirs, tensor in zip(call.sent, found.sent, strict=True):
            name = f"what goes into {found.name}"
            self._observations.append(
                Observation(self._step, name, theirs, PendingMark(tensor).finish(), found.is_figure)
            )
        with torch.no_grad():
            for place, result in zip(found.results, results, strict=True):
                place.data.copy_(result)
        return True

    def step_ended(self, loss: Any) -> None:
        """Compare the state after a step."""
        recording = self._recording
        if self.is_playing:
            recording.wait_for(
                lambda: self._step in recording.steps or self._calls in recording.calls, self._calls
            )
            ended = recording.steps.get(self._step)
            if self._calls in recording.calls and (ended is None or self._calls < ended.calls):
                self._diverge("ends the step", f"calls {recording.calls[self._calls][0].name}")
            elif ended is None or self._calls < ended.calls:
                self.stop(recording.end.why if recording.end else "")
            else:
                self._compare_state(ended, loss)

    def _compare_state(self, ended: StepEnd, loss: Any) -> None:
        markings, random = tape.mark_state(self._state, loss)
        self._same_random &= random == ended.random
        self._observations += [
            Observation(self._step, name, theirs, markings[name].finish())
            for name, theirs in ended.marks.items()
            if name in markings
        ]
        self._step += 1
        self.is_playing = self._step < self._first_step + self._steps
