"""Explores every interleaving of a handover. In tests/: `python -m support.protocol.model --faults 2`.

The model: a coordinator, its members, one FIFO channel each way per member (they are TCP), the coordinator's
record file, and abstract training. A rank's training thread starts before step S and either begins S or is
held. A step is done when all ranks of one generation have begun it (the collective), so "no ranks begin S
in two generations" is stronger than "no step is done in two generations".

These moves are free and happen in any order: every delivery, every step of a training thread, the end of a
disk write, capture, restore and gather, and every deadline, however early. Each of these costs one fault:
a process dies; a channel breaks (messages in flight arrive up to any point, then both ends see Lost); a
message is delivered again at any later time; the operator cancels; capture, restore or gather fails; a
restored digest differs; the driver refuses; a *hard* deadline fires although the coordinator would still
have answered (a stalled process). A coordinator killed while writing may or may not leave the record.

Failures of agents and the controller are not modelled: neither is a party, so no machine sees them.
A killed process never returns under the same handover id. Only the reader of the records restarts:
`fold_records` over the file must agree with what the processes did, in every state.

Faults are explored in layers, fewest first. A state already seen with fewer faults, or with no fault that
excuses a death, is not explored again, because all its successors are covered. A machine in a final phase
ignores every event (checked for every machine reached), so messages in flight to it are dropped.
Texts (reasons, findings) are not part of a state's identity: decisions depend only on whether there is one.
Neither are attributes that a machine will not read again in its phase (`READ_BEFORE`).

Lean exploration (the default; see `--full`) also skips orders that cannot matter:

* The coordinator and the member in its process receive each other's messages immediately, as no channel lies
  between them. The driver passes these through a queue, so delays are possible; only `--full` has them.
* A member that may stop at S does so immediately: until it receives Go, it handles a deadline, a loss, a
  refusal and an Abort at S exactly as it does before S.
* A machine in its final phase begins step S immediately if it may, which only makes the checks stricter.
* An abort is durable immediately: without the record the reader also concludes abort, and an Abort sent
  later is equivalent to one that arrives later.
* When the coordinator is final or dead, the members move one after the other, and nothing more is captured,
  restored or gathered: no message connects the members, the records no longer change, and every check but
  the last involves only one member and the records.

`--full` makes all these moves in all orders; a test compares the two where both are feasible.
"""

import argparse
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain

from gridagent.train.handover.events import Phase
from gridagent.train.handover.protocol import Coordinator, Member
from support.protocol.moves import Ending, check, ending, fault_moves, free_moves, hard_deadline_moves
from support.protocol.world import Model, Violation, World


@dataclass
class Found:
    """The result of an exploration."""

    states: int
    transitions: int
    endings: Counter[Ending]


class Explorer:
    """Visits every world that is reachable with a number of faults, and checks each."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self.came_from: dict[World, World | None] = {}
        self.transitions = 0
        self.endings: Counter[Ending] = Counter()

    def explore(self, faults: int) -> Found:
        """Raise Violation, with a trace, as soon as a rule is broken or a path does not end."""
        layer: list[tuple[World, World | None]] = [(self.model.start, None)]
        for left in range(faults, -1, -1):
            following: list[tuple[World, World | None]] = []
            for world, parent in layer:
                if not self._seen(world):
                    self._walk(world, parent, following if left else None)
            layer = following
        self._check_final_machines()
        return Found(len(self.came_from), self.transitions, self.endings)

    def _check_final_machines(self) -> None:
        machines = self.model.machines.values
        for base in (Coordinator, Member):
            events = {event for mid, event in self.model.effects if isinstance(machines[mid], base)}
            for machine in [m for m in machines if isinstance(m, base) and m.phase >= Phase.RUNNING]:
                before = vars(machine).copy()
                for event in events:
                    if machine.on(event, 0.0) or vars(machine) != before:
                        raise Violation(f"{machine.phase.name} is final, yet a machine took {event}")

    def _seen(self, world: World) -> bool:
        return world in self.came_from or (bool(world[2]) and (*world[:2], 0, *world[3:]) in self.came_from)

    def _walk(
        self, start: World, parent: World | None, later: list[tuple[World, World | None]] | None
    ) -> None:
        """Walk the free moves depth first, and collect the results of faults in `later`."""
        self.came_from[start] = parent
        path: list[tuple[World, Iterator[World]]] = [(start, self._free(start, later))]
        on_path = {start}
        while path:
            world, moves = path[-1]
            following = next(moves, None)
            if following is None:
                path.pop()
                on_path.discard(world)
            elif following in on_path:
                raise self._traced(Violation("a path that never ends"), world)
            elif not self._seen(following):
                self.came_from[following] = world
                on_path.add(following)
                path.append((following, self._free(following, later)))

    def _free(self, world: World, later: list[tuple[World, World | None]] | None) -> Iterator[World]:
        try:
            check(self.model, world)
            steps = free_moves(self.model, world)
            first = next(steps, None)
            if first is None:
                steps = hard_deadline_moves(self.model, world)
                first = next(steps, None)
            if first is None:
                self.endings[ending(self.model, world)] += 1
            else:
                for step in chain((first,), steps):
                    self.transitions += 1
                    yield step.world()
            for step in fault_moves(self.model, world) if later is not None else ():
                self.transitions += 1
                following = step.world()
                if later is not None and not self._seen(following):
                    later.append((following, world))
        except Violation as violation:
            raise (violation if violation.trace else self._traced(violation, world)) from None

    def _traced(self, violation: Violation, world: World) -> Violation:
        """Attach the moves that lead to `world`, and the move in progress there."""
        trace = [_format_label(self.model.doing)]
        parent = self.came_from[world]
        while parent is not None:
            trace.append(self._between(parent, world))
            world, parent = parent, self.came_from[parent]
        violation.trace = trace[::-1]
        return violation

    def _between(self, before: World, after: World) -> str:
        for moves in (free_moves, fault_moves, hard_deadline_moves):
            for step in moves(self.model, before):
                if step.world() == after:
                    return _format_label(step.label)
        return "?"


def _format_label(label: tuple[object, ...]) -> str:
    return " ".join(map(str, label))


def main() -> None:
    """Explore from the command line and print the result."""
    options = argparse.ArgumentParser(description=main.__doc__)
    options.add_argument("--survivors", type=int, default=2)
    options.add_argument("--pairs", type=int, default=1, help="sources, each with its target")
    options.add_argument("--faults", type=int, default=1)
    options.add_argument("--full", action="store_true", help="leave no move out (slow)")
    given = options.parse_args()
    began = time.monotonic()
    try:
        found = Explorer(Model(given.survivors, given.pairs, lean=not given.full)).explore(given.faults)
    except Violation as violation:
        raise SystemExit("\n".join([*violation.trace, f"VIOLATION: {violation}"])) from None
    print(
        f"{given.survivors} survivors, {given.pairs} moves, up to {given.faults} faults:"
        f" {found.states} worlds, {found.transitions} transitions in {time.monotonic() - began:.0f} s;"
        f" paths end in {dict(Counter(outcome for outcome, _ in found.endings.elements()))}"
    )


if __name__ == "__main__":
    main()
