"""Move a script's rank within this process: run it as the rank, then as the spare that takes over."""

import gc
import random
import runpy
import sys
from contextlib import contextmanager
from typing import NamedTuple

import numpy as np
import pytest
import torch
import torch.distributed as dist

from gridagent.train import CONTEXT, Session
from gridagent.train.state.inventory import StateEntry, digests
from gridagent.train.transport import partial
from gridagent.train.variables.variables import describe

# The walk takes any module outside site-packages for the script's, and would move this one's variables too.
__file__ = "site-packages/moves.py"
WARMUP_STEPS = 3
STEPS_MAX = 200


class Moved(NamedTuple):
    """`after` and `undisturbed` have each later step, its collectives and the parameters' digest."""

    after: list
    undisturbed: list
    doubts: str  #: what the rank's report and the spare say


@contextmanager
def sessions_call(at_boundary):
    """Make each session behave as with an agent that has a request at every boundary."""
    original = Session.__init__

    def init(session, *args, **objects):
        original(session, *args, **objects)
        session.state.variables.follow_script(installed_too=True)
        session.state.variables._around.stack.packages.clear()  # the caller was this module
        session.runtime.mailbox.attention = True

    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("GRIDAGENT_SOCKET", raising=False)
        patch.setattr(Session, "__init__", init)
        patch.setattr(Session, "_check_variables", lambda session: session.state.variables.step_ended())
        patch.setattr(Session, "_at_boundary", at_boundary)
        gc.collect()
        gc.freeze()  # a Session scans all objects that are not frozen, also those of the run before
        dist.init_process_group("grid", store=dist.HashStore(), rank=0, world_size=1)
        try:
            yield patch
        finally:
            if CONTEXT.session is not None:
                CONTEXT.session.close()
            if dist.is_initialized():
                dist.destroy_process_group()


def run(path, at_boundary):
    """Return what `Moved` compares, for each step."""
    steps, calls = [], [0]

    def note(session):
        calls.append(CONTEXT.registry.calls)
        steps.append(
            (
                session.step,
                calls[-1] - calls[-2],
                digests(session.state.inventory(loaders=False))["parameters"],
            )
        )
        assert len(steps) < STEPS_MAX
        at_boundary(session)

    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(0)
    with sessions_call(note) as patch:
        patch.setattr(sys, "argv", [str(path), str(path.parent)])
        runpy.run_path(str(path), run_name="__main__")
    return steps


def move(folder, text, step=12):
    (path := folder / "train.py").write_text(text)
    sent, doubts = {}, []

    def as_rank(session):
        if session.step == step:
            report = session.report()
            doubts.extend(
                [*(b.text for b in report.blockers if b.code != "loader-beside"), *report.unverified]
            )
            for entry in partial.live_inventory(session.state):
                data = entry.data if isinstance(entry.data, bytes) else entry.data.clone()
                sent[entry.name] = StateEntry(entry.name, entry.category, data)

    def as_spare(session):
        if session.step == WARMUP_STEPS:
            session.state.poison()
            settled = partial.copy_into_live(sent, partial.residents(session.state))
            partial.install(session.state, settled, session.feeds.reopen)
            session.runtime.take_over(step)
            doubts.extend(map(describe, session.state.variables.missed))

    undisturbed = run(path, as_rank)[step:]
    assert undisturbed
    return Moved(run(path, as_spare)[WARMUP_STEPS:], undisturbed, "\n".join(doubts))
