"""The `Session` of a loop that does not know of it, and the checks that each of its saves must pass."""

import contextlib
import functools
import os
import time
import weakref
from collections.abc import Iterable
from types import FrameType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gridagent.train.common.job_store import StoreTimeout, ask_store
from gridagent.train.injected import ACCEPTS_CHANGES, LOOP, say
from gridagent.train.rank.inventory import StateError
from gridagent.train.session import Session
from gridagent.train.state.instances import instances
from gridagent.train.variables import kinds
from gridagent.train.variables.records import Stuck
from gridagent.train.variables.restoring import BUILT_DIFFERENTLY
from gridagent.train.variables.variables import subject_of
from gridagent.train.watcher.gradients import KeptGradients
from gridagent.train.watcher.objects import find_objects, parameter_ids
from gridagent.train.watcher.outline import Outlines
from gridagent.train.watcher.passes import LoaderWatch

#: After so many iterations in a row that could not be saved, the loop is given up.
SKIPPED_MAX = 32
#: The ranks learn of each other's refusal within this time.
_POLL_S = 5.0
#: Between two saves, looking for what they would lack may take this share of the time.
_LOOK_SHARE = 0.002
#: A new hook brings such a look forward, unless a library makes hooks in every step, as FSDP does.
_HARMLESS_HOOKS_MAX = 8
_KEY = "gridagent/loop"


class Refusal(Exception):
    """A save would leave something behind, so the job is left to its own checkpoints."""


class LoopSession(Session):
    """Create it at the top of the loop, after its first update. Methods raise `Refusal`.

    An *iteration* goes from the top of the loop to the top, with an update on the way. Most end a step.

    Args:
        place: The loop's file and line.
        stepped: The optimizers of the first iteration.
        loaders: Has followed all passes so far.
    """

    is_adapted = True
    is_watched = True
    framework = LOOP

    def __init__(self, place: str, stepped: list[Optimizer], loaders: LoaderWatch) -> None:
        self._loaders = loaders
        #: It is saved with the state. `skipped`: the iterations that have not ended a step.
        self._position: dict[str, Any] = {"place": place, "skipped": 0}
        self._place = place
        passes = loaders.register()
        super().__init__(**find_objects(stepped), **passes, **{"session.loop": self._position})
        self.feeds.note_read(passes)
        self.attempts.disabled_reason = "its loop cannot repeat a step"
        self.restored = self._check_load
        self._trained = set().union(*map(parameter_ids, self.state.optimizers.values()))
        #: Whether an optimizer updates any of those.
        self._trains: weakref.WeakKeyDictionary[Optimizer, bool] = weakref.WeakKeyDictionary()
        self._outlines = Outlines(self.state.variables)
        self._gradients = KeptGradients(self._all_optimizers)
        #: Its loss is multiplied by a factor that changes, so it would seem to jump.
        self._has_scaler = any(scaler.is_enabled() for scaler in instances("torch.amp", "GradScaler"))
        self._has_begun = False
        self._skipped_in_row = 0
        self._stuck: list[Stuck] | None = None
        self._hook_number = RemovableHandle.next_id
        self._harmless_hooks = 0  #: the looks for which a new hook has been a false alarm
        self._look_s = 0.0
        self._poll_s = time.monotonic() + _POLL_S
        if self.is_owner and not self.rank:
            say(f"the loop at {place} is saved as it is, without a change to the script")

    def _follow_script(self) -> None:
        self.state.follow_script(installed_too=True)

    def iteration_ended(self, frame: FrameType, stepped: Iterable[Optimizer], loss: Tensor | None) -> None:
        """End a step, if a new process could continue from here. That may replace the script's state."""
        if self._loaders.objection:
            raise Refusal(self._loaders.objection)
        passes = self._loaders.open_passes()
        self.state.loaders.update(passes)
        if why := self._why_not_here(frame, stepped, has_passes=len(passes) == len(self.state.loaders)):
            self._skip(why)
            return
        self._has_begun = True
        self._skipped_in_row = 0
        if self.runtime.is_owner:
            self._check_before_save()
        takeovers = self.takeovers
        self.end_step(None if self._has_scaler else loss)
        if self.takeovers != takeovers:
            self._outlines.look_again()
            self._gradients = KeptGradients(self._all_optimizers)
        elif self.runtime.is_owner:
            self._check_after_save()

    def _why_not_here(self, frame: FrameType, stepped: Iterable[Optimizer], *, has_passes: bool) -> str:
        if True not in set(map(self._updates_model, stepped)):
            return "the loop trains another model than at first"
        if not has_passes:
            return "the loop no longer reads the DataLoader with which it began"
        return "" if self._outlines.is_usual(frame) else self._outlines.difference

    def _updates_model(self, optimizer: Optimizer) -> bool:
        if optimizer not in self._trains:
            self._gradients.watch_soon()
            self._trains[optimizer] = not self._trained.isdisjoint(parameter_ids(optimizer))
        return self._trains[optimizer]

    def _skip(self, why: str) -> None:
        """All ranks must skip the same iterations, or their steps of one number would not belong together."""
        self._skipped_in_row += 1
        if self._skipped_in_row > SKIPPED_MAX:
            raise Refusal(why)
        if not self._has_begun:
            self.step += self.runtime.is_owner  # no save has had a number yet
            return
        self._position["skipped"] += 1
        if self.runtime.is_owner and not self._agrees(f"skip-{self._position['skipped']}", self.step):
            raise Refusal(f"{why}, in other steps than on another rank")

    def _agrees(self, subject: str, value: int) -> bool:
        """Return whether no rank has stated another value."""
        key = f"{_KEY}/{self.generation}/{subject}"
        with contextlib.suppress(StoreTimeout, ConnectionError):  # each load checks it again
            return bool(int(ask_store(lambda store: store.compare_set(key, "", str(value)))) == value)
        return True

    def _check_before_save(self) -> None:
        hooks_before = RemovableHandle.next_id
        name = self._gradients.step_ended()
        self._hook_number += RemovableHandle.next_id - hooks_before  # those are our own
        if name:
            raise Refusal(f"the gradients of `{name}` add up from one step to the next")
        now_s = time.monotonic()
        has_new_hook = (
            RemovableHandle.next_id != self._hook_number and self._harmless_hooks < _HARMLESS_HOOKS_MAX
        )
        if has_new_hook or now_s >= self._look_s or self.runtime.preemption is not None:
            variables = self.state.variables
            _refuse_any(variables.find_stuck(variables.capture(whole=True)))
            self._look_s = now_s + (time.monotonic() - now_s) / _LOOK_SHARE
        self._harmless_hooks += has_new_hook
        self._hook_number = RemovableHandle.next_id
        if now_s >= self._poll_s and self.world_size > 1:
            self._poll_s = now_s + _POLL_S
            with contextlib.suppress(StoreTimeout, ConnectionError):
                if why := ask_store(self._refusal_of_others):
                    raise Refusal(why)

    def _refusal_of_others(self, store: Any) -> str:
        if store.check([key := f"{_KEY}/refusal"]):
            return str(store.get(key).decode())
        key = f"{_KEY}/{self.generation}/skip-{self._position['skipped'] + 1}"
        if store.check([key]) and int(store.get(key)) < self.step:
            return "another rank could not be saved in a step in which this one could"
        return ""

    def _check_after_save(self) -> None:
        if (stuck := self.state.variables.stuck) is not self._stuck:  # a save has looked closely
            self._stuck = stuck
            self._outlines.look_again()
            _refuse_any(stuck)
        if (doubt := self._loaders.doubt) and doubt not in self.runtime.doubts:
            self.doubts.add([doubt])

    def _check_load(self) -> None:
        """Raise `StateError` if a loaded checkpoint lacks anything, so that an earlier one is tried."""
        variables = self.state.variables
        if not self.runtime.resuming or os.environ.get(ACCEPTS_CHANGES):
            return
        if self._position["place"] != self._place:
            raise StateError(f"it is of the loop at {self._position['place']}, not at {self._place}")
        for one in (*variables.left_behind, *variables.missed):
            if one.why != BUILT_DIFFERENTLY:  # the script is unseeded, and the job says so
                raise StateError(f"it lacks {subject_of(one)}: {one.why}")
        if self.world_size > 1 and not self._agrees(f"load-{self.step}", self._position["skipped"]):
            raise StateError("its ranks were saved in different iterations of the loop")

    def _all_optimizers(self) -> dict[str, Optimizer]:
        found = self.state.variables.reachable((kinds.OPTIMIZER.tag,))
        named = {id(one): (subject_of(Stuck(name, "")).strip("`"), one) for name, (_, one) in found.items()}
        return dict(named.values())

    def tell_others(self, why: str) -> None:
        """Have the other ranks give up the loop too."""
        if self.world_size > 1:
            with contextlib.suppress(StoreTimeout, ConnectionError):
                ask_store(functools.partial(_set, f"{_KEY}/refusal", why))


def _set(key: str, text: str, store: Any) -> None:
    store.set(key, text)


def _refuse_any(stuck: list[Stuck]) -> None:
    if stuck:
        raise Refusal(f"a save would lack {subject_of(stuck[0])}: {stuck[0].why}")
