"""What a session reports of itself for a plan: its state's size and layout, and what blocks a swap."""

import os
import statistics
from typing import TYPE_CHECKING

from gridagent import wire
from gridagent.train.context import CONTEXT
from gridagent.train.replication.reconstruct import objection
from gridagent.train.script.watch import Report
from gridagent.train.state.hashes import known_hashes
from gridagent.train.state.inventory import CATEGORIES, StateError, inventory_digest
from gridagent.train.step.eligibility import unsupported_library

if TYPE_CHECKING:
    from gridagent.train.session import Session


def describe(session: "Session") -> wire.SessionReport:
    """Return what the pre-flight compares. Runs in the training thread, at a boundary."""
    blockers: list[wire.Blocker] = []
    sizes = dict.fromkeys(CATEGORIES, 0)
    inventory = ""
    if library := unsupported_library(session.state):
        blockers.append(wire.Blocker(code="state-cannot-move", text=library, fatal=True))
    try:
        found = [*session.state.blockers(void=session.attempts.void), *session.feeds.blockers()]
        blockers += [wire.Blocker(code=code, text=text, fatal=fatal) for code, text, fatal in found]
        if strange := CONTEXT.registry.strangers():
            text = f"{strange}: a spare cannot join it. Make it with gloo or nccl, or with none named"
            blockers.append(wire.Blocker(code="foreign-group", text=text, fatal=True))
        if session.attempts.void and (why := objection(session)):
            blockers.append(wire.Blocker(code="state-lost", text=why, fatal=True))
        if session.attempts.void and (why := session.attempts.unrepeatable_collectives()):
            blockers.append(wire.Blocker(code="called-before", text=why, fatal=True))
        entries = session.state.inventory(loaders=session.is_owner)
        inventory = inventory_digest([e for e in entries if e.category in ("parameters", "buffers")])
        for entry in entries:
            sizes[entry.category] += entry.nbytes
    except StateError as error:
        blockers.append(wire.Blocker(code="state-cannot-move", text=str(error), fatal=True))
    except Exception as error:  # of a registered object's own state_dict
        text = f"a registered object cannot say its state: {type(error).__name__}: {error}"
        blockers.append(wire.Blocker(code="state-cannot-move", text=text, fatal=True))
    script = (
        session.script.report(session.step, stalled=session.attempts.void) if session.is_owner else Report()
    )
    return wire.SessionReport(
        role="rank" if session.is_owner else "spare",
        job=session.job,
        rank=session.rank,
        world_size=session.world_size,
        epoch=session.epoch,
        step=session.step,
        pid=os.getpid(),
        state_bytes=sizes,
        groups=CONTEXT.registry.describe(),
        buckets=session.buckets(),
        inventory=inventory,
        facts=CONTEXT.facts() | session.state.values(),
        environment=CONTEXT.environment,
        blockers=[*blockers, *script.blockers],
        notes=script.notes,
        portions=session.portioning.counts,
        startup_bytes=CONTEXT.registry.recording.size_bytes + len(CONTEXT.registry.recording.peer[1]),
        unverified=[
            *CONTEXT.registry.recording.unverified(session.state.modules.values()),
            *script.unverified,
            *session.unverified(),
        ],
        quick_hash=known_hashes()[0],
        micro_batch_s=session.portioning.micro_batch_s,
        step_s_median=statistics.median(session.step_times_s) if session.step_times_s else 0.0,
    )
