"""gridctl's library for the training process. `gridagent.train.session` has a five-line example."""

import os

from gridagent.common.log_level import set_up_agent_log
from gridagent.train.collectives.failures import StepAborted
from gridagent.train.collectives.group import GroupError
from gridagent.train.collectives.own_groups import alias_grid_backend
from gridagent.train.errors import SessionError
from gridagent.train.frameworks import enable
from gridagent.train.frameworks.accelerate import AccelerateSession
from gridagent.train.injected import EFFECT_GUARD, guard_files_if_resuming, workers
from gridagent.train.loaders import worker_rng
from gridagent.train.rank.context import CONTEXT
from gridagent.train.rank.inventory import StateError
from gridagent.train.session import Session

__all__ = [
    "CONTEXT",
    "AccelerateSession",
    "GroupError",
    "Session",
    "SessionError",
    "StateError",
    "StepAborted",
    "enable",
]


def _install_groups() -> None:
    """Hook into torch's distributed package. The modules are imported here, as they use its private names."""
    from gridagent.train.collectives import backend, batched_p2p, functional, object_collectives
    from gridagent.train.quorum import without_agent

    backend.register(CONTEXT.registry)
    object_collectives.install()
    batched_p2p.install()
    functional.install()
    if CONTEXT.needs_forwarding_groups:
        backend.take_over()
        CONTEXT.registry.recording.enabled = True
    if os.environ.pop(without_agent.REJOIN, "") == "1":  # the loader's workers must not inherit it
        without_agent.rejoin(CONTEXT.registry)


set_up_agent_log()
if CONTEXT.agent_socket and not CONTEXT.takes_quorum_steps:
    workers.install()
if CONTEXT.agent_socket:
    EFFECT_GUARD.watch()
    worker_rng.install()
if CONTEXT.waits_for_checkpoint:
    guard_files_if_resuming()
if CONTEXT.is_live:
    _install_groups()
else:
    alias_grid_backend()
