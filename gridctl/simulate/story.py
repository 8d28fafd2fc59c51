"""A scenario (`Story`): the building blocks of faults and noise, and their ground truth.

A scenario is only a description; `emit.py` plays it. Times are seconds since the recording's start.
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from gridctl.model.health.truth import Counts, Fault, Noise, Truth
from gridctl.simulate.layout import Fleet, pci
from gridctl.simulate.settings import settings

EVER = float("inf")
Values = dict[str, Any]
Change = Callable[[float, Values], None]


class Line(msgspec.Struct, frozen=True):
    """A record in addition to the periodic ones. A kernel line gets its timestamp prefix when played."""

    t: float
    node: str
    kind: str
    v: Values
    stamp_t: float | None = None  #: the kernel's timestamp, if the line was printed earlier


class Patch(msgspec.Struct, frozen=True):
    """A temporary change to the values of a device ("gpu:3", or "gpu" for all GPUs).

    From `steady` on, the change no longer depends on time.
    """

    begin: float
    end: float
    node: str
    device: str
    change: Change
    steady: float = EVER


class Silence(msgspec.Struct, frozen=True):
    """A period in which a node sends nothing. `missed_by`: the peers that cannot reach it; None: all."""

    begin: float
    end: float
    node: str
    missed_by: frozenset[str] | None = None


class Span(msgspec.Struct, frozen=True):
    """A period of a node or a job. `by`: the node that runs this node's ranks meanwhile."""

    begin: float
    end: float
    name: str
    by: str = ""


class Crowd(msgspec.Struct, frozen=True):
    """A burst of lines, generated lazily: a month of them for a fleet would not fit in memory."""

    t: float
    make: Callable[[], Iterable[Line]]


def kernel(t_s: float, node: str, *messages: str, gap_s: float = 0.0004) -> list[Line]:
    """Return consecutive kernel lines, `gap_s` apart."""
    return [
        Line(round(t_s + index * gap_s, 4), node, "log", {"source": "kmsg", "line": message})
        for index, message in enumerate(messages)
    ]


class Story:
    """The events of a scenario."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.lines: list[Line] = []
        self.crowds: list[Crowd] = []
        self.patches: list[Patch] = []
        self.silences: list[Silence] = []
        self.boots: list[tuple[float, str]] = []
        self.pauses: list[Span] = []  #: a job makes no progress; its GPUs stay busy
        self.ended: list[Span] = []  #: a job does not run: its GPUs are idle
        self.away: list[Span] = []  #: another node has the ranks of this one
        self.dense: list[Span] = []
        self.no_numbers: list[Span] = []  #: a job's loss is not finite
        self.faults: list[Fault] = []
        self.noise: list[Noise] = []
        self._out: dict[str, list[Span]] = {}  #: node -> when it is out of service

    # -- records

    def kernel(self, t_s: float, node: str, *messages: str, gap_s: float = 0.0004) -> None:
        """Add consecutive kernel lines, `gap_s` apart."""
        self.lines += kernel(t_s, node, *messages, gap_s=gap_s)

    def later(self, t_s: float, make: Callable[[], Iterable[Line]]) -> None:
        """Add lazily generated lines from `t_s` on. `make` must be deterministic and keep time order."""
        self.crowds.append(Crowd(t_s, make))

    def note(self, t_s: float, node: str, action: str, text: str) -> None:
        self.lines.append(Line(round(t_s, 3), node, "note", {"text": text, "action": action}))

    def look(self, t_s: float, *nodes: str) -> None:
        """Sample these nodes every second for the hour around `t_s`."""
        around_s = settings().pace.dense_s
        self.dense += [Span(t_s - around_s, t_s + around_s, node) for node in nodes]

    # -- device values

    def patch(
        self, begin_s: float, end_s: float, node: str, device: str, change: Change, steady_s: float = EVER
    ) -> None:
        self.patches.append(Patch(begin_s, end_s, node, device, change, steady_s))

    def values(self, begin_s: float, end_s: float, node: str, device: str, **values: float | None) -> None:
        """Set metrics to fixed values; None means that the source has no value."""

        def change(_t_s: float, v: Values) -> None:
            v.update(values)

        self.patch(begin_s, end_s, node, device, change, steady_s=begin_s)

    def added(self, begin_s: float, end_s: float, node: str, device: str, **values: float) -> None:
        """Increase counters until `end_s`, as a reboot resets them."""

        def change(_t_s: float, v: Values) -> None:
            for metric, more in values.items():
                v[metric] += more

        self.patch(begin_s, end_s, node, device, change, steady_s=begin_s)

    def mute(self, begin_s: float, end_s: float, node: str, device: str) -> None:
        """Make a device report no values while it stays listed."""

        def change(_t_s: float, v: Values) -> None:
            v.update(dict.fromkeys(v))

        self.patch(begin_s, end_s, node, device, change, steady_s=begin_s)

    # -- ground truth

    def out(self, begin_s: float, end_s: float, node: str) -> None:
        """Mark the node as out of service, so that it gets no other event."""
        self._out.setdefault(node, []).append(Span(begin_s, end_s, node))

    def free(self, begin_s: float, end_s: float, node: str) -> bool:
        """Return whether the node is in service for the whole period."""
        return all(span.end <= begin_s or span.begin >= end_s for span in self._out.get(node, ()))

    def fault(self, cause: str, t_s: float, node: str, device: str, kind: str, **more: Any) -> None:
        """Record a true fault. `more` has further fields of `Fault`; `decisive_t` defaults to `t_s`."""
        number = device.removeprefix("gpu:")
        self.faults.append(
            Fault(
                **{
                    "t": round(t_s, 3),
                    "node": node,
                    "device": device,
                    "kind": kind,
                    "fault": "node",
                    "preempt_job": False,
                    "decisive_t": round(t_s, 3),
                    "pci": pci(int(number)) if number.isdecimal() else "",
                    "cause": cause,
                    **more,
                }
            )
        )

    def nothing(self, cause: str, t_s: float, *nodes: str) -> None:
        """Record an event that is not a fault of these nodes."""
        self.noise += [Noise(t=round(t_s, 3), node=node, cause=cause) for node in nodes]

    def truth(self, **counts: int) -> Truth:
        """Return the ground truth."""
        first_used_s: dict[str, float] = {}  #: spare -> when it got its first rank
        for span in self.away:
            first_used_s[span.by] = min(span.begin, first_used_s.get(span.by, EVER))
        spares = {name: first_used_s.get(name, EVER) for name in self.fleet.spares()}
        # A fault on a spare that has had no rank yet preempts no job.
        faults = [
            msgspec.structs.replace(fault, preempt_job=False)
            if fault.t < spares.get(fault.node, 0.0)
            else fault
            for fault in sorted(self.faults, key=lambda f: (f.t, f.node, f.kind))
        ]
        moved = {name for fault in faults if fault.preempt_job for name in fault.members()}
        return Truth(
            faults=faults,
            must_not_preempt=[node.name for node in self.fleet.nodes if node.name not in moved],
            counts=Counts(**{"incidents": len(faults), "evictions": len(moved), **counts}),
            noise=sorted(self.noise, key=lambda noise: (noise.t, noise.node)),
        )

    # -- consequences

    def elsewhere(self, begin_s: float, end_s: float, node: str) -> None:
        """Move the node's ranks to a spare for this period, if one is free."""
        taken = {span.by for span in self.away if span.begin < end_s and span.end > begin_s}
        free = [n for n in self.fleet.spares() if n not in taken and self.free(begin_s, begin_s, n)]
        self.away.append(Span(begin_s, end_s, node, free[0] if free else ""))

    def reboot(self, t_s: float, node: str, lasts_s: float) -> None:
        """Take the node down and bring it back with a new boot id."""
        self.silences.append(Silence(t_s, t_s + lasts_s, node))
        self.boots.append((t_s + lasts_s, node))

    def stop(self, begin_s: float, end_s: float, node: str) -> None:
        """Stop the node's job until it resumes with a spare, or without the node."""
        if job := self.fleet.job_of(node):
            self.ended.append(Span(begin_s, end_s, job))

    def taken_out(self, t_s: float, node: str, back_s: float) -> float:
        """Drain the node, move its ranks, repair and reboot it. Return when it is in service again."""
        limits = settings().faults
        drain_s = t_s + limits.drain_s
        back_s = max(back_s, drain_s + limits.reboot_s)
        returned_s = back_s + limits.reboot_s + 60.0
        self.note(drain_s, node, "drain", f"operations: {node} is taken out")
        self.stop(t_s, drain_s, node)
        self.note(back_s - 1.0, node, "reboot", "repaired")
        self.reboot(back_s, node, limits.reboot_s)
        self.note(returned_s, node, "undrain", f"operations: {node} is back")
        self.elsewhere(drain_s, returned_s, node)
        self.out(t_s, returned_s, node)
        return returned_s
