"""What a rank with quorum steps tells its agent, and the commands that it takes."""

import os
import statistics
from collections import Counter, deque
from typing import Any

import msgspec

from gridagent import wire
from gridagent.train.errors import SessionError
from gridagent.train.handover.requests import check_spare_handover
from gridagent.train.quorum.membership import admit
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.rank.exit import end_soon
from gridagent.train.rank.inventory import StateEntry, inventory_digest
from gridagent.train.rank.runtime import Runtime
from gridagent.wire.protection import RecoveryMode
from gridagent.wire.quorum import QUORUM_STEPS, Admit, QuorumStatus

_REFUSED = ("open", "join", "cut", "shadow", "startup", "replicate", "portions", "checkpoint", "interrupt")
_REFUSAL = (
    "the job takes quorum steps, which rule out swaps, standbys, snapshots and gridctl's checkpoints:"
    " a dead replica is replaced from a live one"
)


class QuorumReporter:
    """Answers from any thread, also while the job is below its quorum."""

    def __init__(self, runtime: Runtime, mesh: Mesh) -> None:
        self._runtime = runtime
        self.step_times_s: deque[float] = deque(maxlen=64)
        self.entries: list[StateEntry] = []  #: the state, as of the step's beginning
        self.handlers: dict[str, Any] = dict.fromkeys(_REFUSED, _refuse) | {
            "describe": lambda _args: wire.plain(self._describe()),
            "admit": lambda args: wire.plain(admit(mesh, msgspec.convert(args, Admit, str_keys=True))),
            "retire": self._retire,
        }

    def _identity(self) -> dict[str, Any]:
        runtime = self._runtime
        return {
            "role": "rank" if runtime.is_owner else "spare",
            "pid": os.getpid(),
            "facts": self._runtime.identity.facts(),
            "environment": self._runtime.identity.environment,
            **{name: getattr(runtime, name) for name in ("job", "rank", "world_size", "step")},
            "epoch": runtime.generation,
        }

    def hello(self, status: QuorumStatus) -> wire.Hello:
        return wire.Hello(
            **self._identity(),
            session=self._runtime.identity.session_id,
            state="standing" if status.stalled else "training",
            protection=wire.Protection(
                tenant=self._runtime.tenant,
                quorum=status,
                level=self._runtime.level,
                mode=RecoveryMode.QUORUM.value,
                mode_reason="the job has asked for quorum steps",
            ),
            seat=self._runtime.identity.seat,
            program=self._runtime.identity.program,
            roots=self._runtime.identity.roots,
            gpus=self._runtime.identity.gpus(),
        )

    def _describe(self) -> wire.SessionReport:
        sizes: Counter[str] = Counter()
        for entry in self.entries:
            sizes[entry.category] += entry.nbytes
        return wire.SessionReport(
            **self._identity(),
            state_bytes=dict(sizes),
            groups=self._runtime.registry.describe(),
            inventory=inventory_digest([e for e in self.entries if e.category in ("parameters", "buffers")]),
            blockers=[wire.Blocker(code=QUORUM_STEPS, text=_REFUSAL, fatal=True)],
            step_s_median=statistics.median(list(self.step_times_s) or [0.0]),
        )

    def _retire(self, args: dict[str, Any]) -> Any:
        if self._runtime.is_owner:
            raise SessionError(f"this process is rank {self._runtime.rank}, and no spare")
        check_spare_handover(self._runtime.spare, args)
        end_soon(self._runtime, "retired")
        return {}


def _refuse(_args: dict[str, Any]) -> None:
    raise SessionError(_REFUSAL)
