"""What a session reports to its agent: its status, and for a plan its state's layout and blockers."""

import hashlib
import os
import statistics
import sys
from collections.abc import Iterator, Sequence

from gridagent import wire
from gridagent.common.host.memory import limit_and_free_bytes
from gridagent.common.local.environment import resumes_by_itself
from gridagent.common.notice import print_notice
from gridagent.train.collectives.own_connections import library_in_use
from gridagent.train.common import allocator, device, gpu_choice
from gridagent.train.handover.membership import make_room_for_handover
from gridagent.train.handover.parts import SessionParts
from gridagent.train.proof.proving import Proofs
from gridagent.train.rank.inventory import CATEGORIES, StateError, inventory_digest
from gridagent.train.rank.numerics import is_autotuned, unverified_numerics
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.hashes import known_hashes
from gridagent.train.step.mode import ModeChoice
from gridagent.train.step.rebalance import Rebalancer
from gridagent.train.step.ring import ring_of
from gridagent.train.transport.negotiation import job_backend
from gridagent.train.variables import variables
from gridagent.wire.protection import RecoveryMode, mode_phrase

_REPLACED = (
    "the script has added, removed or reshaped {name} during training. A spare builds the model of the first"
    " steps, so the rank moves only if the script does the same there; otherwise the job must be restarted"
)


def describe(
    parts: SessionParts,
    rebalancer: Rebalancer,
    *,
    buckets: str,
    step_times_s: Sequence[float],
) -> wire.SessionReport:
    """Return what the pre-flight compares. Runs in the training thread, at a boundary."""
    runtime, registry = parts.runtime, parts.runtime.registry
    blockers = list(_device_blockers(runtime))
    sizes = dict.fromkeys(CATEGORIES, 0)
    inventory = replaced = ""
    checkpoint_bytes = None
    try:
        found = [*runtime.state.blockers(aborted=parts.attempts.is_aborted), *parts.feeds.blockers()]
        blockers += [wire.Blocker(code=code, text=text, fatal=fatal) for code, text, fatal in found]
        if runtime.is_live and (foreign := registry.foreign_group()):
            text = f"{foreign}: a spare cannot join it. Create it with gloo, nccl or the default backend"
            blockers.append(wire.Blocker(code="foreign-group", text=text, fatal=True))
        entries = runtime.state.inventory(loaders=runtime.is_owner)
        inventory = inventory_digest([e for e in entries if e.category in ("parameters", "buffers")])
        replaced = runtime.state.replaced_tensor()
        for entry in entries:
            sizes[entry.category] += entry.nbytes
        checkpoint_bytes = parts.saver.count_bytes(entries)
    except StateError as error:
        blockers.append(wire.Blocker(code="state-cannot-move", text=str(error), fatal=True))
    except Exception as error:  # from a registered object's own state_dict
        text = f"cannot read the state of a registered object: {type(error).__name__}: {error}"
        blockers.append(wire.Blocker(code="state-cannot-move", text=text, fatal=True))
    differing, doubtful = _variable_findings(parts) if runtime.is_owner else ([], [])
    memory_limit_bytes, memory_free_bytes = limit_and_free_bytes()
    return wire.SessionReport(
        role="rank" if runtime.is_owner else "spare",
        job=runtime.job,
        rank=runtime.rank,
        world_size=runtime.world_size,
        epoch=runtime.generation,
        step=runtime.step,
        pid=os.getpid(),
        state_bytes=sizes,
        checkpoint_bytes=checkpoint_bytes,
        groups=registry.describe(),
        groups_made=registry.made if runtime.is_live else 0,
        buckets=buckets,
        inventory=inventory,
        facts=runtime.identity.facts(),
        environment=runtime.identity.environment,
        variables_read=runtime.identity.variables_read(),
        blockers=[*blockers, *differing],
        portions=rebalancer.counts,
        startup_bytes=registry.recording.size_bytes + sum(map(len, registry.recording.peers.values())),
        unverified=[
            *registry.recording.unverified(runtime.state.modules.values()),
            *doubtful,
            *filter(None, [runtime.tracking.failure]),
            *([_REPLACED.format(name=replaced)] if replaced else []),
            *unverified_numerics(runtime.state.modules.values()),
            *allocator.unverified(),
        ],
        replaced_tensor=replaced,
        untested=runtime.untested,
        autotuned=is_autotuned(),
        backend=job_backend(registry),
        memory_limit_bytes=memory_limit_bytes,
        memory_free_bytes=memory_free_bytes,
        device_free_bytes=device.free_bytes(),
        device_spare_bytes=device.spare_bytes(),
        communicators=sum(group.used_nccl or group.eager for group in registry.groups()),
        startup_s=runtime.startup.took_s,
        collective_bytes=registry.first_step_bytes,
        # As if it coordinated: a plan asks only the ranks that move, and a job's ranks have like limits.
        file_shortage=make_room_for_handover(runtime, runtime.world_size) if runtime.is_live else "",
        quick_hash=known_hashes()[0],
        micro_batch_s=rebalancer.micro_batch_s,
        step_s_median=statistics.median(step_times_s) if step_times_s else 0.0,
    )


def _variable_findings(parts: SessionParts) -> tuple[list[wire.Blocker], list[str]]:
    """Return the variables with which a new process trains differently, and those with which it may."""
    state = parts.runtime.state
    if not parts.attempts.is_aborted:
        state.variables.look_closely()
    stuck = state.variables.stuck
    found = [variables.describe(one) for one in stuck if state.is_training_data(one)]
    doubts = [variables.describe(one) for one in stuck if not state.is_training_data(one)]
    blockers = [wire.Blocker(code="unregistered-state", text=text, fatal=False) for text in found]
    return blockers, doubts[: variables.MISSED_MAX]


def _device_blockers(runtime: Runtime) -> Iterator[wire.Blocker]:
    if others := set(gpu_choice.devices_of(runtime.state.modules.values())) - {device.current()}:
        text = (
            f"part of the model is on {min(map(str, others))}, not on {device.current() or 'the CPU'}:"
            " give each rank one GPU, and move the model there before the Session is created"
        )
        yield wire.Blocker(code="state-cannot-move", text=text, fatal=True)
    if runtime.is_live and (library := library_in_use(runtime.state.engines)):
        text = f"{library} has connections of its own, which a spare cannot join: restart the job instead"
        yield wire.Blocker(code="foreign-group", text=text, fatal=True)
    if runtime.registry.captured:
        text = "a CUDA graph contains a collective, whose peers cannot change: keep collectives out of graphs"
        yield wire.Blocker(code="foreign-group", text=text, fatal=True)


class StructureWatch:
    """Keeps `Proofs.structure` and `Proofs.late_groups` current, and tells the agent of a new structure."""

    def __init__(self, runtime: Runtime, proofs: Proofs) -> None:
        self._runtime = runtime
        self._proofs = proofs
        self._groups_made = 0
        self._first_groups: list[str] = []

    def step_ended(self, *, has_looked: bool) -> None:
        """Compute both again if this step has looked at the script's variables, or has made a group."""
        registry = self._runtime.registry
        made = registry.made
        if not has_looked and made == self._groups_made:
            return
        proofs = self._proofs
        self._first_groups = self._first_groups or registry.describe()
        proofs.late_groups = [one for one in registry.describe() if one not in self._first_groups]
        before = proofs.structure
        proofs.structure = structure_of(self._runtime)
        self._groups_made = made
        if before != proofs.structure and self._runtime.is_owner:
            self._runtime.send_hello()


class ModeWatch:
    """Tells the agent, and the job's log, when the mode of recovery is first known or has changed.

    Args:
        is_replacement: The rank's earlier process has spoken, so this one names only what is worse.
    """

    def __init__(self, runtime: Runtime, *, is_replacement: bool) -> None:
        self.choice: ModeChoice | None = None  #: None until this process has ended a step as its rank
        self._runtime = runtime
        self._printed = RecoveryMode.SNAPSHOT if is_replacement else None
        self._has_named_slots = is_replacement

    def name_slots(self, steps: int) -> None:
        """Print the steps between the job's slots, once. 0: it has none yet."""
        if steps and not self._has_named_slots:
            self._has_named_slots = True
            often = "every step" if steps == 1 else f"every {steps} steps"
            print_notice(f"each rank keeps a slot in memory after {often}, and a kill goes back to that")

    def step_ended(self, choice: ModeChoice, *, speaks_for_job: bool) -> None:
        """Report `choice` if it is new. Only the rank that `speaks_for_job` prints it."""
        if choice != self.choice:
            self.choice = choice
            self._runtime.send_hello()
        if speaks_for_job and self._printed is not choice.mode:
            since = "from now on, " if self._printed else ""
            self._printed = choice.mode
            print_notice(f"{since}if a rank dies, {mode_phrase(choice.mode, choice.reason)}")


def structure_of(runtime: Runtime) -> str:
    """Return a digest that changes when a proof has become outdated."""
    state, registry = runtime.state, runtime.registry
    groups = [[len(group["params"]) for group in one.param_groups] for one in state.optimizers.values()]
    trained = [
        sum(parameter.requires_grad for parameter in one.parameters()) for one in state.modules.values()
    ]
    stuck = sorted({one.name.rstrip("'") for one in state.variables.stuck})
    parts: tuple[object, ...] = (runtime.identity.script, sys.argv[1:], registry.made, groups, trained, stuck)
    parts += (run,) if (run := registry.recording.run) else ()
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:12]


def build_hello(
    parts: SessionParts, choice: ModeChoice | None, *, portion: int, diverged: str, is_sharded: bool
) -> wire.Hello:
    """Return the first frame to the agent, also after a reconnect."""
    runtime = parts.runtime
    attempts, follower = parts.attempts, parts.standbys.follower
    ring = ring_of(runtime)
    return wire.Hello(
        role="rank" if runtime.is_owner or runtime.frozen or runtime.resuming else "spare",
        session=runtime.identity.session_id,
        pid=os.getpid(),
        job=runtime.job,
        rank=runtime.rank,
        world_size=runtime.world_size,
        epoch=runtime.generation,
        step=runtime.step,
        facts=runtime.identity.facts(),
        environment=runtime.identity.environment,
        program=runtime.identity.program,
        roots=runtime.identity.roots,
        state="frozen" if runtime.frozen else "standing" if attempts.is_aborted else "training",
        ward=ring.peer if attempts.is_aborted else -1,
        protection=wire.Protection(
            level=runtime.level,
            attempts=attempts.enabled,
            buddy=ring.buddy if runtime.is_live else -1,
            sharded=is_sharded,
            shrinks=parts.sharing.possible,
            absent=runtime.absent,
            adopted=parts.sharing.ranks,
            adopted_epoch=parts.sharing.since_epoch,
            moves_shares=True,
            replication=parts.snapshots.replication,
            trouble=parts.snapshots.last_error,
            given_up=parts.standbys.dropped_sessions,
            lost_paths=parts.standbys.lost_paths,
            saving=parts.saver.report,
            resuming=runtime.resuming,
            tenant=runtime.tenant,
            portion=portion,
            encrypts=True,
            converts=True,
            short_join=True,
            structure=parts.proofs.structure,
            late_groups=parts.proofs.late_groups,
            proving=parts.proofs.is_leading,
            stops=True,
            preemption=runtime.preemption,
            auto_resume=resumes_by_itself(),
            waits_until_unix_s=runtime.waits_until_unix_s if runtime.aborted else 0.0,
            bad_loss=parts.losses.bad_loss,
            diverged=diverged,
            skips=runtime.skips,
            is_held=attempts.is_aborted and attempts.is_held,
            mode=choice.mode.value if choice else "",
            mode_reason=choice.reason if choice else "",
            slot_steps=parts.snapshots.slots.working_steps,
            why_no_slots=parts.snapshots.slots.why_not,
            costs=parts.meter.costs,
            doubts=runtime.doubts,
        ),
        seat=runtime.identity.seat,
        gpus=runtime.identity.gpus(),
        following=follower.status if follower else None,
    )
