"""Repeats a recorded run: all replicas run every step, and the record says whose gradients count."""

from gridagent.common.plural import plural
from gridagent.train.errors import SessionError
from gridagent.train.quorum.gradients import combine
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.quorum.messages import Contribution, Decision


class Replay:
    """Takes the place of the `Voter`. Raises `SessionError` if the record is of a larger job."""

    def __init__(self, mesh: Mesh, decisions: list[Decision]) -> None:
        self._mesh = mesh
        self._decisions = {decision.step: decision for decision in decisions}
        self._used = {(part.replica, part.step) for decision in decisions for part in decision.parts}
        self._kept: dict[tuple[int, int], Contribution] = {}
        self._begun: set[int] = set()
        self._verified: set[int] = set()
        if (highest := max(self._used)[0]) >= len(mesh.counterparts):
            raise SessionError(f"the record names replica {highest}: start as many ranks as that run had")

    def reduce(self, own: Contribution, _pace_s: float) -> tuple[Decision, bytes]:
        """Return the step's mean. Raises `SessionError` unless it has the recorded bits."""
        mesh, step = self._mesh, own.part.step
        self._begun.add(step)
        if (decision := self._decisions.get(step)) is None:
            raise SessionError(
                f"the record has steps {min(self._decisions)} to {max(self._decisions)}, not step {step}:"
                " start and stop where that run did, and copy the files of all nodes into the folder"
            )
        others = [rank for rank in mesh.counterparts if rank != mesh.rank]
        used = own if (mesh.replica, step) in self._used else None
        for rank in others:
            mesh.post(rank, used)
        for given in (used, *(mesh.take(rank, Contribution | None) for rank in others)):
            if given:
                self._kept[given.part.replica, step] = given
        found = [kept for part in decision.parts if (kept := self._kept.pop((part.replica, part.step), None))]
        payload, digest = combine(found)
        if digest != decision.digest or [kept.part for kept in found] != decision.parts:
            mesh.close(5.0)  # so that the others get this gradient, and the same error
            raise SessionError(
                f"the replay differs from the record at step {step}: use the same script, data, seeds,"
                " torch, threads and kind of device, and deterministic kernels"
            )
        self._verified.add(step)
        return decision, payload

    def verdict(self) -> str:
        """Say what was shown. A script may stop early, or close its session after an error."""
        if failed := self._begun - self._verified:
            return f"the replay FAILED at step {min(failed)}"
        count = f"{len(self._verified)} of {plural(len(self._decisions), 'recorded step')}"
        if len(self._verified) < len(self._decisions):
            return f"the replay is INCOMPLETE: it has verified only {count}"
        return f"replayed {count}, with bit-identical gradients"
