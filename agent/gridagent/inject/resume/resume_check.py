"""Check a resume that is not gridagent's: the framework's, from its save for gridctl or from the script's."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch

from gridagent.inject.constants import ACCEPTS_CHANGES, FRAMEWORK_SAVES, RESUME, SAVE_EVERY, USES_ALL_RESTARTS
from gridagent.inject.files.script_checkpoints import job_began_ns
from gridagent.inject.fingerprints import trainer_parts
from gridagent.inject.fingerprints.checksums import is_readable
from gridagent.inject.fingerprints.fingerprint import (
    OPTIMIZER_STATE,
    RANDOM_STATES,
    VARIABLES,
    WEIGHTS,
    Difference,
    Fingerprinter,
    Subject,
    of_weights,
)
from gridagent.inject.framework_saves.saves import RunSaves
from gridagent.inject.report import exit_for_requeue, one_line, say, tell_runner
from gridagent.inject.resume.lost_training import GIVEN_UP_S_MAX

if TYPE_CHECKING:
    from gridagent.inject.fingerprints.fingerprint import Fingerprint

_MODEL = "model"
#: In a kept fingerprint: why the framework cannot find its place in the data from that save.
_LOST_PLACE = "lost place"
_running: list[ResumeCheck] = []


def of_running_run() -> ResumeCheck | None:
    """Return the check of the run that is under way, if it has one."""
    return _running[-1] if _running else None


class ResumeCheck:
    """Keeps the fingerprints of one run's saves, and compares one after the run's resume. No method raises.

    Args:
        saves: Those of the run.
        trainer: Of transformers or of Lightning.
        model: The script's, before the framework has loaded or wrapped it.
        optimizers: Returns the trainer's, once it has made them.
    """

    def __init__(
        self, saves: RunSaves, trainer: Any, model: torch.nn.Module, optimizers: Callable[[], list[Any]]
    ) -> None:
        self.resumed_path = ""  #: what the run resumes from, if that is known
        self.may_choose_path = False  #: Lightning may find a checkpoint by itself, as for "last"
        self.is_our_resume = False  #: gridctl has chosen that, and not the script
        self._saves = saves
        self._trainer = trainer
        self._model = model
        self._optimizers = optimizers
        self._fingerprinter: Fingerprinter | None = None
        self._variables: dict[str, str] = {}  #: at the last look for a copy of the weights
        self._before_load: dict[str, str] = {}
        self._never_loaded: set[str] | None = None  #: None: nothing has been loaded

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the run."""
        with contextlib.ExitStack() as self._watching:
            with _guard():
                self._fingerprinter = Fingerprinter(self._subject, trainer_parts.data_of(self._trainer))
                self._before_load = of_weights({_MODEL: self._model}) if self.resumed_path else {}
                if self.resumed_path:
                    hook = self._model.register_load_state_dict_post_hook(self._note_load)
                    self._watching.callback(hook.remove)
            _running.append(self)
            try:
                yield
            finally:
                _running.pop()

    def keep(self, path: str, lost_place: str = "") -> None:
        """Keep the fingerprint of the state that has just been saved to a path."""
        if self._fingerprinter is None:
            return
        with _guard():
            fingerprint = {**self._fingerprinter.take(), _LOST_PLACE: {lost_place: ""} if lost_place else {}}
            del fingerprint[RANDOM_STATES]  # a framework sets them only within its first step
            has_state = bool(fingerprint[VARIABLES])
            self._saves.keep_fingerprint(path, json.dumps(fingerprint), has_script_state=has_state)

    def copy_of_weights(self, saved_owners: tuple[str, ...] = ()) -> str:
        """Return the variable that holds a changing copy of the weights, such as an EMA; "" if none does.

        The framework saves the objects whose names are in `saved_owners`.
        """
        if self._fingerprinter is not None:
            with _guard():
                before, self._variables = self._variables, self._fingerprinter.take()[VARIABLES]
                by_variable: dict[str, int] = {}
                for name, count in self._fingerprinter.changed_elements.items():
                    is_changing = before.get(name, self._variables[name]) != self._variables[name]
                    if is_changing and not name.startswith(saved_owners):
                        variable = ".".join(name.partition("[")[0].split(".")[:2])
                        by_variable[variable] = by_variable.get(variable, 0) + count
                trained = sum(one.numel() for one in self._model.parameters() if one.requires_grad)
                return next((name for name, count in by_variable.items() if 2 * count > trained > 0), "")
        return ""

    def diverged_weight(self) -> str:
        """Return the name of a trained weight with a NaN in this rank's part; "" if there is none."""
        with _guard():
            for name, weight in self._model.named_parameters():
                own = getattr(weight, "_local_tensor", getattr(weight, "ds_tensor", weight))
                if weight.requires_grad and is_readable(own) and own.detach().isnan().any():
                    return name
        return ""

    def after_start(self) -> None:
        """Compare, after the run's start hooks. The process ends if our resume has lost state."""
        self._watching.close()
        lost = ""
        doubts: list[str] = []
        with _guard():
            if self.may_choose_path:
                self.may_choose_path = False  # a tuner starts again, from a checkpoint of its own
                self.resumed_path = os.fspath(self._trainer.ckpt_path or "")
            if self.resumed_path and self._fingerprinter is not None:
                lost, doubts = self._compare(self._fingerprinter)
        if lost and self.is_our_resume and not os.environ.get(ACCEPTS_CHANGES):
            self._refuse(f"the framework's resume from {self.resumed_path} has lost {lost}")
        if lost:
            whose = "the framework's" if self.is_our_resume else "THE SCRIPT'S OWN"
            say(f"WARNING: {whose} resume from {self.resumed_path} has lost {lost}")
            doubts.insert(0, f"the resume from {self.resumed_path} has lost {lost}")
        if doubts and os.environ.get(RESUME) != "1":  # else gridctl's checkpoint replaces this state
            for doubt in doubts[bool(lost) :]:
                say(f"later losses may differ, since {doubt}")
            tell_runner(doubts=doubts)
        self.resumed_path = ""

    def _compare(self, fingerprinter: Fingerprinter) -> tuple[str, list[str]]:
        """Return what is proved to be lost, and what else differs.

        A weight is lost if it still has the value with which the script has built it. Any other difference
        may come from a save that converts or averages the weights.
        """
        now = of_weights({_MODEL: self._model})
        untouched = [name for name in now if now[name] == self._before_load.get(name)]
        if not (text := self._saves.fingerprint_of(self.resumed_path)):
            never_loaded = [name for name in untouched if name in (self._never_loaded or ())]
            return _listed(WEIGHTS, never_loaded), []
        saved: Fingerprint = json.loads(text)
        differences = fingerprinter.check(saved)
        names = {one.part: one.names for one in differences}
        present = fingerprinter.take()[OPTIMIZER_STATE]
        lost = (
            _listed(WEIGHTS, [name for name in names.get(WEIGHTS, ()) if name in untouched])
            or _listed(OPTIMIZER_STATE, [name for name in saved[OPTIMIZER_STATE] if name not in present])
            or next(iter(saved[_LOST_PLACE]), "")
        )
        if not lost and self.is_our_resume and _can_begin_again():
            lost = _listed(VARIABLES, names.get(VARIABLES, []))
        return lost, [one.text for one in differences if not (lost and one.part == WEIGHTS)]

    def _refuse(self, why: str) -> None:
        """Try the job's next state in a new process. The start counts as one, if little is lost by it."""
        with _guard():
            if self._saves.pass_over(self.resumed_path, even_if_last=is_young()):
                print(
                    f"gridagent: {why}; the job starts again without that save", file=sys.stderr, flush=True
                )
                os._exit(1)
        exit_for_requeue(
            f"{why}. Launch with `--continue JOB` to go on all the same, or with `--fresh` to begin again"
        )

    def _note_load(self, model: torch.nn.Module, keys: Any) -> None:
        """A checkpoint may be loaded file by file, and a tied weight under any of its names."""
        missing = set(keys.missing_keys)
        named = list(model.named_parameters(remove_duplicate=False))
        loaded = {id(parameter) for name, parameter in named if name not in missing}
        unloaded = {f"{_MODEL}.{name}" for name, one in named if one.requires_grad and id(one) not in loaded}
        self._never_loaded = unloaded if self._never_loaded is None else self._never_loaded & unloaded

    def _subject(self) -> Subject:
        roots = {_MODEL: self._model, **trainer_parts.callbacks_of(self._trainer)}
        optimizers: Mapping[str, Any] = {
            f"optimizer{at or ''}": getattr(one, "optimizer", one)
            for at, one in enumerate(self._optimizers())
        }
        savers = getattr(self._trainer, "checkpoint_callbacks", ())
        own: dict[int, tuple[str, ...]] = {id(one): trainer_parts.NOTES_OF_SAVES for one in savers}
        own[id(self._model)] = trainer_parts.SET_BY_LIGHTNING
        return Subject({_MODEL: self._model}, optimizers, {**roots, "": sys.modules["__main__"]}, (), own)


def is_young() -> bool:
    """Return whether the job would lose little by beginning again."""
    began_ns = job_began_ns()
    return began_ns is not None and time.time() - began_ns / 1e9 < GIVEN_UP_S_MAX


def _can_begin_again() -> bool:
    """Return whether a job that has failed before gridctl's first checkpoint can cheaply be exact again."""
    will_have_checkpoints = not os.environ.get(FRAMEWORK_SAVES) and os.environ.get(SAVE_EVERY) != "off"
    return will_have_checkpoints and USES_ALL_RESTARTS not in os.environ and is_young()


def _listed(part: str, names: list[str]) -> str:
    return f"{part}: {Difference(part, names).listed}" if names else ""


@contextlib.contextmanager
def _guard() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        say(f"a fingerprint of the state has failed with {one_line(error)}; training continues")
