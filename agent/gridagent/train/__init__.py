"""gridctl's library for the training process. `gridagent.train.session` has a five-line example."""

import os

from gridagent.common.log_level import set_up_agent_log
from gridagent.launcher.site.gridagent_levels import workers
from gridagent.train.collectives import backend, batched_p2p, functional, object_collectives
from gridagent.train.collectives.failures import StepAborted
from gridagent.train.collectives.group import GroupError
from gridagent.train.context import CONTEXT
from gridagent.train.errors import SessionError
from gridagent.train.frameworks import enable
from gridagent.train.frameworks.accelerate import AccelerateSession
from gridagent.train.output_guard import hold_outputs_if_resuming
from gridagent.train.quorum import without_agent
from gridagent.train.session import Session
from gridagent.train.state.inventory import StateError
from gridagent.wire.quorum import is_wanted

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

set_up_agent_log()
backend.register(CONTEXT.registry)
object_collectives.install()
batched_p2p.install()
functional.install()
if os.environ.get("GRIDAGENT_SOCKET") or is_wanted(os.environ):
    backend.take_over()
    CONTEXT.registry.recording.enabled = True
if os.environ.get("GRIDAGENT_SOCKET") and not is_wanted(os.environ):
    workers.install()
hold_outputs_if_resuming()
if os.environ.pop(without_agent.REJOIN, "") == "1":  # the loader's workers must not inherit it
    without_agent.rejoin(CONTEXT.registry)
