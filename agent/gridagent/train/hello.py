"""The status that a session sends to its agent whenever its role or its protection changes."""

import os

from gridagent import wire
from gridagent.train.context import CONTEXT
from gridagent.train.handover.parts import Parts


def build_hello(parts: Parts, portion: int) -> wire.Hello:
    """Return the first frame to the agent, also after a reconnect."""
    runtime = parts.runtime
    attempts, follower = parts.attempts, parts.standbys.follower
    blocked = attempts.is_aborted or (attempts.broken and runtime.stop_at >= 0)  # or is applying a last step
    return wire.Hello(
        role="rank" if runtime.is_owner or runtime.frozen or runtime.resuming else "spare",
        session=CONTEXT.session_id,
        pid=os.getpid(),
        job=runtime.job,
        rank=runtime.rank,
        world_size=runtime.world_size,
        epoch=runtime.epoch,
        step=runtime.step,
        facts=CONTEXT.facts(),
        environment=CONTEXT.environment,
        state="frozen" if runtime.frozen else "standing" if blocked else "training",
        ward=attempts.buddy_exchange.peer_rank if blocked else -1,
        protection=wire.Protection(
            attempts=attempts.enabled,
            buddy=attempts.buddy_exchange.buddy,
            sharded=attempts.buddy_exchange.sharded,
            shrinks=parts.sharing.possible,
            absent=runtime.absent,
            replication=parts.snapshots.replication,
            trouble=parts.snapshots.last_error,
            given_up=parts.standbys.dropped_sessions,
            saving=parts.saver.status,
            resuming=runtime.resuming,
            tenant=runtime.tenant,
            portion=portion,
        ),
        seat=CONTEXT.seat,
        following=follower.status if follower else None,
    )
