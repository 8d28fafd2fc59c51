"""Load a restarted rank's state from the slots that the job's last processes have left on its node."""

import mmap
from collections.abc import Callable

import torch
from msgspec.structs import replace

from gridagent import wire
from gridagent.common.local.agent_link import LinkError
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.loading import install_copy
from gridagent.train.checkpoint.probe_watch import ProbeWatch
from gridagent.train.checkpoint.runs import EARLIER_RUNS
from gridagent.train.rank.inventory import StateEntry, StateError, entry_bytes, received_tree
from gridagent.train.rank.runtime import Runtime
from gridagent.train.slots.slot_format import MappedSlot
from gridagent.train.state.fingerprint import checksum
from gridagent.train.transport import partial
from gridagent.wire.protection import SLOT

_AGENT_S = 10.0


class LoadedSlots:
    """Like `LoadedState`. Its tensors are the slots' own memory. Raises `CheckpointError` and `StateError`.

    Args:
        shard: Names the series, the generation and the step. Its `parent` is the last checkpoint.
    """

    def __init__(self, runtime: Runtime, shard: wire.Shard) -> None:
        self._state = runtime.state
        own = _mapped(runtime, shard, runtime.rank)
        sharers = {rank for ranks in own.common.sharers.values() for rank in ranks} - {runtime.rank}
        self._slots = [own, *(_mapped(runtime, shard, rank) for rank in sorted(sharers))]
        self.shard = replace(shard, facts=own.common.facts, t_unix_s=own.record.t_unix_s, caveats=[])
        self.last_checkpoint = shard.parent
        self.entries = _put_together(own, self._slots[1:])
        self.size_bytes = sum(entry.nbytes for entry in self.entries.values())
        if name := partial.diverged_entry(self.entries.values()):
            raise CheckpointError(f"{name} holds NaN or infinity")

    @property
    def outcomes(self) -> list[bytes]:
        """Those of the training runs that had ended before this one."""
        return received_tree(EARLIER_RUNS, self.entries)["outcomes"] if EARLIER_RUNS in self.entries else []

    def install(self, before_rng: Callable[[], None], *, with_start: bool = False) -> None:
        """See `LoadedState`."""
        self._state.fit_buffers(self.entries)
        partial.check_model(self.entries, partial.residents(self._state))
        install_copy(self._state, self.entries, before_rng, with_start=with_start)
        for name, live in partial.residents(self._state).items():
            if name not in self.entries or _checksum(live) != _checksum(self.entries[name]):
                raise CheckpointError(f"{name} reads back differently after it was set")
        if not all(slot.is_whole for slot in self._slots):
            raise CheckpointError("an earlier process of the job still writes its slots")

    def before_probe(self) -> None:
        """Note what the slots have taken to be unchanged."""
        self._watch = ProbeWatch(
            self._state, {one.name for slot in self._slots for one, _ in slot.common.frozen}
        )

    def after_probe(self) -> None:
        """Raise `CheckpointError` if the step has changed any of that."""
        self._watch.check()


def _mapped(runtime: Runtime, shard: wire.Shard, rank: int) -> MappedSlot:
    wanted = wire.Snapshot(shard.order.series, rank, shard.epoch, shard.step, SLOT)
    try:
        with runtime.agent.request("left_slots", wire.plain(wanted), _AGENT_S) as file:
            return MappedSlot(memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)), wanted)
    except (LinkError, OSError, StateError) as error:
        raise CheckpointError(f"rank {rank}'s slot of step {shard.step} is unusable: {error}") from error


def _put_together(own: MappedSlot, others: list[MappedSlot]) -> dict[str, StateEntry]:
    """Add the stripes of the other ranks. The parameters that several of them have must be equal."""
    entries = own.entries()
    for other in others:
        shared = [name for name, ranks in own.common.sharers.items() if other.common.rank in ranks]
        for name, theirs in other.entries().items():
            if theirs.category in shared and partial.is_trained(theirs):
                ours = entries.setdefault(name, theirs)
                if ours is not theirs and _checksum(ours) != _checksum(theirs):
                    raise CheckpointError(f"at step {own.record.step}, the replicas differed in {name}")
    if missing := set(own.common.elsewhere) - entries.keys():
        raise CheckpointError(f"no rank's slot of step {own.record.step} has {min(missing)}")
    return entries


def _checksum(entry: StateEntry) -> str | bytes:
    return checksum(entry.data) if isinstance(entry.data, torch.Tensor) else bytes(entry_bytes(entry))
