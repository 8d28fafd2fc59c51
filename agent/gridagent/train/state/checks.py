"""Take a fingerprint with each save of a rank's state, and compare it after each load."""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.injected import (
    OPTIMIZER_STATE,
    WEIGHTS,
    Difference,
    Subject,
)
from gridagent.train.state.followed import PlannedFingerprinter
from gridagent.train.state.tensors import StateError

#: A state that differs in one of these is not trained on.
_ESSENTIAL = (WEIGHTS, OPTIMIZER_STATE)


class StateChecks:
    """Does nothing until `begin`. An error in its own code costs the check, and never the job."""

    def __init__(self) -> None:
        self.differences: list[Difference] = []  #: after the last load
        self.fingerprinter: PlannedFingerprinter | None = None
        self.guard = ErrorBoundary("fingerprint of the state")
        self._saved: dict[str, dict[str, str]] = {}

    def begin(self, subject: Callable[[], Subject], data: Mapping[str, object]) -> None:
        """Note the script's start-up values. Call it before the first step. See `Fingerprinter`."""
        with self.guard:
            self.fingerprinter = PlannedFingerprinter(subject, data)

    def take(self) -> bytes:
        """Return the encoded fingerprint of the present state; nothing if it cannot be taken."""
        if (taker := self.fingerprinter) is not None:
            with self.guard:
                return msgspec.msgpack.encode(taker.take())
        return b""

    def take_followed(self, root_named: Callable[[str], Any]) -> bytes:
        """Like `take`, but cheap: see `Fingerprinter.take_followed`."""
        if (taker := self.fingerprinter) is not None:
            with self.guard:
                return msgspec.msgpack.encode(taker.take_by_plan(root_named))
        return b""

    def after_load(self, encoded: bytes) -> None:
        """Set `differences`. Raises `StateError` if weights or an optimizer's state are among them.

        `encoded` is empty for a state that has no fingerprint.
        """
        self.differences = []
        self._saved = {}
        if not encoded or self.fingerprinter is None:
            return
        with self.guard:
            self._saved = msgspec.msgpack.decode(encoded, type=dict[str, dict[str, str]])
            self.differences = self.fingerprinter.check(self._saved)
        if lost := [one.text for one in self.differences if one.part in _ESSENTIAL]:
            raise StateError("; ".join(lost))

    def after_start_hooks(self) -> None:
        """Compare again. The hooks that start a run make some variables, and must change nothing else."""
        if self._saved and self.fingerprinter is not None:
            with self.guard:
                self.differences = self.fingerprinter.check(self._saved)
        self._saved = {}


def only_weights(encoded: bytes) -> bytes:
    """Return the part of a fingerprint that holds for a replica in a job of any size."""
    with contextlib.suppress(msgspec.MsgspecError, KeyError):
        return msgspec.msgpack.encode({WEIGHTS: msgspec.msgpack.decode(encoded)[WEIGHTS]})
    return b""
