"""What a session tells its agent whenever its role or its protection changes."""

import os
from typing import TYPE_CHECKING

from gridagent import wire
from gridagent.train.context import CONTEXT

if TYPE_CHECKING:
    from gridagent.train.session import Session


def hello_of(session: "Session") -> wire.Hello:
    """Return the first frame to the agent, also after a reconnect."""
    attempts, follower = session.attempts, session.shadows.follower
    stands = attempts.void or (attempts.broken and session.stop_at >= 0)  # or it applies a step on the way
    return wire.Hello(
        role="rank" if session.is_owner or session.handovers.frozen or session.resuming else "spare",
        session=CONTEXT.session_id,
        pid=os.getpid(),
        job=session.job,
        rank=session.rank,
        world_size=session.world_size,
        epoch=session.epoch,
        step=session.step,
        facts=CONTEXT.facts(),
        environment=CONTEXT.environment,
        state="frozen" if session.handovers.frozen else "standing" if stands else "training",
        ward=attempts.memory.ward if stands else -1,
        protection=wire.Protection(
            attempts=attempts.on,
            buddy=attempts.memory.buddy,
            sharded=attempts.memory.sharded,
            shrinks=session.sharing.possible,
            absent=session.sharing.absent,
            replication=session.snapshots.replication,
            trouble=session.snapshots.trouble,
            given_up=session.shadows.given_up,
            saving=session.saver.status,
            resuming=session.resuming is not None,
            tenant=session.tenant,
            portion=session.portioning.uneven,
        ),
        seat=CONTEXT.seat,
        following=follower.status if follower else None,
    )
