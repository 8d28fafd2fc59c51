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
from gridagent.train.rank.inventory import StateEntry, digests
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
        session.state.follow_script(installed_too=False)  # the caller is this module
        session.state.variables._has_own_loop = True
        session.runtime.mailbox.has_requests = True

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
    gc.collect()  # or a later test would get the warnings about the script's open files
    return steps


def saved(session):
    """Return a copy of the rank's state, as a save has it."""
    return {
        entry.name: StateEntry(
            entry.name, entry.category, entry.data if isinstance(entry.data, bytes) else entry.data.clone()
        )
        for entry in partial.saved_inventory(session.state)
    }


def load(session, entries, step, *, as_checkpoint=False):
    """Return what the load has missed, and what its fingerprint finds."""
    state = session.state
    state.poison()
    settled = partial.copy_into_live(entries, partial.residents(state))
    partial.install(state, settled, session.feeds.reopen, changes_only=as_checkpoint)
    session.runtime.take_over(step)
    assert not state.checks.guard.failure
    return [*map(describe, state.variables.missed), *(one.text for one in state.checks.differences)]


def move(folder, text, step=12):
    (path := folder / "train.py").write_text(text)
    sent, doubts = {}, []

    def as_rank(session):
        if session.step == step:
            report = session.report()
            doubts.extend(
                [*(b.text for b in report.blockers if b.code != "loader-beside"), *report.unverified]
            )
            sent.update(saved(session))

    def as_spare(session):
        if session.step == WARMUP_STEPS:
            doubts.extend(load(session, sent, step))

    undisturbed = run(path, as_rank)[step:]
    assert undisturbed
    return Moved(run(path, as_spare)[WARMUP_STEPS:], undisturbed, "\n".join(doubts))


def save_at(path, step, loaded=None):
    """Run the script, after loading `loaded` as a spare. Return its steps, its save, and what that lacks."""
    found = {}

    def at_boundary(session):
        if loaded and not session.takeovers:
            load(session, *loaded)
        elif session.step == step:
            session.state.variables.look_closely()
            found.update(state=saved(session), stuck=[*map(describe, session.state.variables.stuck)])

    return run(path, at_boundary), found["state"], found["stuck"]


def resume(path, state, step, *, as_checkpoint=True):
    """Return the last step, the load's doubts, and the places that it has lost."""
    doubts, places = [], []

    def at_boundary(session):
        if session.step == WARMUP_STEPS and not session.takeovers:
            doubts.extend(load(session, state, step, as_checkpoint=as_checkpoint))
            places.extend(one.name for one in session.state.variables.lost_places)

    return run(path, at_boundary)[-1], "\n".join(doubts), places
