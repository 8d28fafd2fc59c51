"""A script with several training runs, such as two calls of `Trainer.train()`.

Each run has its own session, and the job's steps are counted on through all of them. A new process runs the
script from its first line and skips the runs that have ended. In place of each it gets that run's outcome:
the few values that scripts read afterwards, such as the path of the best checkpoint.
Its model gets that run's final weights, if they were kept.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import torch
from torch import nn

from gridagent.common.notice import print_notice
from gridagent.train.checkpoint.final_weights import FINAL_WEIGHTS
from gridagent.train.checkpoint.run_keys import key_of_call, nearest
from gridagent.train.collectives.startup import ProcessPhase
from gridagent.train.injected import FILE_GUARD, FilePhase
from gridagent.train.rank.context import CONTEXT
from gridagent.train.rank.inventory import RankState
from gridagent.train.state.packing import PackError, pack, unpack_on_host
from gridagent.train.variables.values import dtype_named

#: The name under which the outcomes are part of a rank's state, and so of its checkpoints.
EARLIER_RUNS = "earlier_runs"
#: The outcome of a run that has failed, and after which the framework has started again, has only this key.
ERROR = "error"
_log = logging.getLogger("gridagent.train")


class SkipRun(BaseException):
    """The checkpoint that this process is to load is of a later run: leave this one."""


def begin(folder: object) -> None:
    """Find out which of the job's runs the script is starting."""
    recording = CONTEXT.registry.recording
    CONTEXT.identity.run_key = key_of_call(folder)
    FINAL_WEIGHTS.write()
    if has_ended():
        CONTEXT.read_script()
        catch_up(recording.outcomes, recording.present_key)
    elif recording.outcomes and CONTEXT.last_run:
        recording.note_runs(recording.outcomes, CONTEXT.identity.run_key)


def catch_up(outcomes: list[bytes], present_key: str) -> None:
    """Take the job's runs, and pass those that the script has left out by itself."""
    recording = CONTEXT.registry.recording
    keys = [msgspec.msgpack.decode(outcome)[0] for outcome in outcomes[recording.run :]]
    recording.run += nearest(CONTEXT.identity.run_key, [*keys, present_key])
    recording.note_runs(outcomes, present_key)


def join_later_run(state: RankState) -> None:
    """Make the ended runs part of a rank's state."""
    if (outcomes := CONTEXT.registry.recording.outcomes) and EARLIER_RUNS not in state.trees:
        state.register(EARLIER_RUNS, {"outcomes": outcomes})
        state.variables.send_parameters()


def number() -> int:
    """Return how many training runs the script has ended."""
    return CONTEXT.registry.recording.run


def has_ended() -> bool:
    """Return whether the job has ended the run that this process is about to begin."""
    recording = CONTEXT.registry.recording
    return recording.run < len(recording.outcomes)


@contextlib.contextmanager
def skipping(take_outcome: Callable[[Any], None], model: nn.Module) -> Iterator[None]:
    """Enclose what a framework does around a run that `has_ended`. If that has failed, raise its error."""
    recording = CONTEXT.registry.recording
    print_notice(f"this process skips training run {recording.run + 1}, which the job has ended")
    CONTEXT.is_catching_up, recording.phase = True, ProcessPhase.TRAINING
    FILE_GUARD.enter(FilePhase.AFTER_SKIPPED_RUN)
    _, packed, tensors = msgspec.msgpack.decode(recording.outcomes[recording.run])
    made = [torch.tensor(values, dtype=dtype_named(dtype)) for dtype, values in tensors]
    outcome = unpack_on_host(packed, made) if packed else None
    if isinstance(outcome, dict) and outcome.keys() == {ERROR}:
        recording.next_run()
        raise RuntimeError(outcome[ERROR])
    yield
    if packed:
        take_outcome(outcome)
    if not FINAL_WEIGHTS.load(recording.run, model):
        print_notice("that run's weights were not kept: until the next run, ignore what the script computes")
    recording.next_run()


def keep_weights(model: nn.Module) -> None:
    """Call when a run has come to its end, before `note_outcome`."""
    if not has_ended():
        FINAL_WEIGHTS.copy(number(), model)


def note_outcome(outcome: Any) -> None:
    """Note that a run has ended in this process, which holds its rank."""
    tensors: list[torch.Tensor] = []
    try:
        packed = pack(outcome, tensors)
        values = [(str(one.dtype).removeprefix("torch."), one.tolist()) for one in tensors]
        data = msgspec.msgpack.encode((CONTEXT.identity.run_key, packed, values))
    except (PackError, TypeError):
        _log.debug("cannot keep the outcome of the run", exc_info=True)
        data = msgspec.msgpack.encode((CONTEXT.identity.run_key, b"", []))
    recording = CONTEXT.registry.recording
    recording.note_runs([*recording.outcomes[: recording.run], data])
    recording.next_run()
