"""Play a scenario: generate a fleet's records in time order, second by second.

Only the scenario and one second of records are in memory, whatever the duration.
"""

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from heapq import heappop, heappush
from operator import itemgetter
from pathlib import Path
from typing import Any, Protocol, TypeVar

import msgspec

from gridagent.wire import StreamRecord
from gridctl.model.health.truth import Truth
from gridctl.ports.recording.reader import compressing_writer, truth_path
from gridctl.simulate.actors import Actor, Job
from gridctl.simulate.layout import pci
from gridctl.simulate.machine import NIC
from gridctl.simulate.settings import settings
from gridctl.simulate.story import EVER, Crowd, Line, Patch, Silence, Span, Story

Lasting = TypeVar("Lasting", Patch, Silence)
Act = Callable[[], None]
#: (time, affected nodes or job, action)
Acts = list[tuple[float, tuple[str, ...], Act]]

#: A node's devices other than its GPUs.
_OTHERS = (NIC, "psu:0", "node")

Emitted = tuple[float, str, str, str, dict[str, Any]]  #: time, node, boot, kind, fields


class Standing(Protocol):
    """The fleet state that actions change."""

    named: dict[str, Actor]
    jobs: dict[str, Job]
    dense: dict[str, Actor]

    def tell(self, line: Line) -> None: ...

    def boot(self, t_s: float, actor: Actor) -> None: ...

    def crowd(self, crowd: Crowd) -> None: ...


def written(story: Story, stage: Standing) -> Acts:
    """Return the actions in time order. A patch or silence is removed one second after its end."""
    actions: Acts = []
    for patch in story.patches:
        _while(actions, patch, stage.named[patch.node].patches)
    for silence in story.silences:
        _while(actions, silence, stage.named[silence.node].silences)
    for span in story.away:
        actions.append((span.begin, (span.name, span.by), partial(_leave, stage, span)))
        actions.append((span.end, (span.name, span.by), partial(_return, stage, span)))
    for span in story.dense:
        actions.append((span.begin, (span.name,), partial(_look, stage, span.name, 1)))
        actions.append((span.end, (span.name,), partial(_look, stage, span.name, -1)))
    for member, spans in (("stopped", story.ended), ("hung", story.pauses), ("no_number", story.no_numbers)):
        for span in spans:
            job, names = stage.jobs[span.name], (span.name,)
            actions.append((span.begin, names, partial(job.change, member, 1, span.begin)))
            actions.append((span.end, names, partial(job.change, member, -1, span.end)))
    actions += [(t_s, (node,), partial(stage.boot, t_s, stage.named[node])) for t_s, node in story.boots]
    actions += [(crowd.t, (), partial(stage.crowd, crowd)) for crowd in story.crowds]
    actions += [(line.t, (line.node,), partial(stage.tell, line)) for line in story.lines]
    return sorted((action for action in actions if action[0] < EVER), key=itemgetter(0))


def _while(acts: Acts, what: Lasting, held: list[Lasting]) -> None:
    acts.append((what.begin, (what.node,), partial(held.append, what)))
    acts.append((what.end + 1.0, (what.node,), partial(held.remove, what)))


def _look(stage: Standing, name: str, more: int) -> None:
    actor = stage.named[name]
    actor.dense += more
    if actor.dense:
        stage.dense[name] = actor
    else:
        stage.dense.pop(name, None)


def _leave(stage: Standing, span: Span) -> None:
    """Move the node's ranks to the spare; without a spare the job continues smaller."""
    actor = stage.named[span.name]
    actor.rank = None
    if span.by and actor.own_rank:
        stage.named[span.by].rank = actor.own_rank


def _return(stage: Standing, span: Span) -> None:
    actor = stage.named[span.name]
    actor.rank = actor.own_rank
    if span.by:
        stage.named[span.by].rank = None


class Quiet(msgspec.Struct, frozen=True):
    """A period without events on a node, in which its heartbeats, samples and probe replies are normal.

    Its other records, above all progress, are still emitted.
    """

    node: str
    boot: str
    idle: bool
    seconds: range  #: of the samples
    lag_s: float  #: offset of all its records from the full second, bit-exact
    beats: range  #: seconds of its heartbeats; the first is that of the first sample
    targets: list[str]  #: nodes that answer its probes; the last probe is at `probed`
    probed: int
    devices: int
    like: Hashable  #: periods with equal keys have the same device values, except for noise
    sample: Callable[[int, int], StreamRecord]  #: (number of the device, any second) -> its record
    free_mib: Callable[[int], int]  #: second -> available host memory, as in the sample of the node itself


#: Returns whether it has consumed a quiet period; otherwise the period is emitted record by record.
Passes = Callable[[Quiet], bool]


def _never(quiet: Quiet) -> bool:
    del quiet
    return False


class Stage:
    """The fleet's state while a scenario plays."""

    def __init__(self, story: Story) -> None:
        fleet = story.fleet
        chance = fleet.chance("values")
        self._pace = settings().pace
        self._salt = chance.getrandbits(512) | 1
        self.actors = [Actor(index, facts, chance) for index, facts in enumerate(fleet.nodes)]
        self.named = {actor.name: actor for actor in self.actors}
        self.jobs = {name: Job(name, chance) for name in fleet.jobs}
        self.dense: dict[str, Actor] = {}
        self._pci = [pci(gpu) for gpu in range(fleet.gpus)]
        self._lag_s = [round(0.9 * index / len(self.actors), 4) for index in range(len(self.actors))]
        self._out: list[Emitted] = []
        self._ahead: list[tuple[float, int, Line, Iterator[Line]]] = []
        self._told = 0
        for name, members in fleet.jobs.items():
            for rank, member in enumerate(members):
                self.named[member].rank = self.named[member].own_rank = (self.jobs[name], rank)
        self._script = written(story, self)
        self._acts_s: dict[str, list[float]] = {}  #: node -> times of its actions; "": those of many nodes
        for t_s, names, _ in self._script:
            for name in names or ("",):
                self._acts_s.setdefault("" if name in self.jobs else name, []).append(t_s)

    def play(self, hours: float, passes: Passes = _never) -> Iterator[StreamRecord]:
        """Yield `hours` of records, except for the quiet periods that `passes` consumes."""
        due = seq = 0
        end = int(hours * 3600)
        for second in range(end):
            while due < len(self._script) and self._script[due][0] < second + 1:
                self._script[due][2]()
                due += 1
            while self._ahead and self._ahead[0][0] < second + 1:
                _, _, line, stream = heappop(self._ahead)
                self.tell(line)
                self._pour(stream)
            if passes is not _never:
                self._pass_over(second, end, passes)
            self._beats(second)
            self._samples(second)
            self._probes(second)
            self._progress(second)
            self._out.sort(key=itemgetter(0))
            for t_s, node, boot, kind, v in self._out:
                seq += 1
                yield StreamRecord(seq, boot, t_s, node, kind, v)
            self._out.clear()

    # -- periodic records

    def _beats(self, second: int) -> None:
        every = self._pace.beat_s
        for actor in self.actors if second == 0 else self.actors[second % every :: every]:
            if actor.told_until_s > second:
                continue
            t_s = self._time_s(actor, second)
            if not actor.silences or not actor.silent(t_s):
                self._beat(actor, t_s)

    def _time_s(self, actor: Actor, second: int) -> float:
        return round(second + self._lag_s[actor.index], 4)

    def _beat(self, actor: Actor, t_s: float) -> None:
        actor.beats += 1
        self._add(t_s, actor, "beat", {"boot": actor.boot, "seq": actor.beats})

    def _samples(self, second: int) -> None:
        for actor in self.actors[second % self._pace.sample_s :: self._pace.sample_s]:
            if not actor.dense and actor.told_until_s <= second:
                self._sample(actor, second)
        for actor in self.dense.values():
            if actor.told_until_s <= second:
                self._sample(actor, second)

    def _sample(self, actor: Actor, second: int) -> None:
        t_s = self._time_s(actor, second)
        if actor.silences and actor.silent(t_s):
            return
        for number in range(len(actor.gpus) + len(_OTHERS)):
            v = self._regular(actor, number, second)
            if actor.patches:
                self._changed(actor, t_s, str(v["device"]), v["v"])
            self._add(t_s, actor, "sample", v)

    def _regular(self, actor: Actor, number: int, second: int) -> dict[str, Any]:
        """Return the normal sample of device `number`; GPUs are numbered first."""
        healthy, gpu, noise = actor.sound, number < len(actor.gpus), self._noise(actor, number, second)
        if gpu:
            v = healthy.gpu(number, noise, actor.idle())
            return {"device": actor.gpus[number], "pci": self._pci[number], "v": v}
        device = _OTHERS[number - len(actor.gpus)]
        t_s = self._time_s(actor, second)
        return {"device": device, "v": healthy.other(device, t_s, noise)}

    def _noise(self, actor: Actor, number: int, second: int) -> int:
        return self._salt * (second * len(self.actors) + actor.index + 1) >> 16 * number + 24 & 0xFFFF

    def _changed(self, actor: Actor, t_s: float, device: str, v: dict[str, Any]) -> None:
        for patch in actor.patches:
            if patch.begin <= t_s < patch.end and patch.device in (device, device.partition(":")[0]):
                patch.change(t_s, v)

    def _probes(self, second: int) -> None:
        for actor in self.actors[second % self._pace.sample_s :: self._pace.sample_s]:
            for target in self._targets(actor):
                if not target.dense and (actor.told_until_s <= second or target.silences):
                    self._probe(actor, target, second)
        if second % self._pace.dense_probe_s == 0:
            for target in self.dense.values():
                for step in self._pace.observer_steps:
                    self._probe(self.actors[(target.index - step) % len(self.actors)], target, second)

    def _targets(self, observer: Actor) -> list[Actor]:
        places = (observer.index + step for step in self._pace.observer_steps)
        return [self.actors[place % len(self.actors)] for place in places]

    def _probe(self, observer: Actor, target: Actor, second: int) -> None:
        t_s = self._time_s(observer, second)
        if observer is target or (observer.silences and observer.silent(t_s)):
            return
        missed = bool(target.silences) and target.missed(observer.name, t_s)
        self._add(t_s, observer, "probe", {"target": target.name, "rtt_us": None if missed else 11.0})

    def _progress(self, second: int) -> None:
        for actor in self.actors[second % self._pace.progress_s :: self._pace.progress_s]:
            t_s = self._time_s(actor, second)
            if actor.rank is None or (actor.silences and actor.silent(t_s)):
                continue
            job, rank = actor.rank
            if job.stopped or job.hung:
                continue
            loss = None if job.no_number else round(2.0 + (second % 97) / 1000, 3)
            fields = {"job": job.name, "rank": rank, "step": job.step(t_s), "loss": loss}
            self._add(t_s, actor, "progress", {**fields, "step_s": job.step_s, "grad_norm": 0.6})

    def _add(self, t_s: float, actor: Actor, kind: str, v: dict[str, Any]) -> None:
        self._out.append((t_s, actor.name, actor.boot, kind, v))

    # -- skipping quiet periods

    def _pass_over(self, second: int, end: int, passes: Passes) -> None:
        """Offer `passes` the nodes without events: for a minute, or until their next event.

        While a job is stalled, the time a GPU was last seen busy matters, so no node may run ahead. A period
        ends by the next power of two: until then fractions of seconds are bit-exact, so heartbeats are even.
        """
        if self._ahead or self._out:
            return  # lines are being emitted
        every = self._pace.sample_s
        stalled = any(job.stopped or job.hung for job in self.jobs.values())
        for actor in self.actors[second % every :: every]:
            if not actor.silences and actor.told_until_s <= second and not (actor.dense and stalled):
                until_s = min(end, 1 << second.bit_length(), self._unchanged_until_s(actor, second))
                minutes = min(1, (until_s - second) // every) if stalled else (until_s - second) // every
                lasts = range(second, second + int(minutes) * every, 1 if actor.dense else every)
                if lasts and passes(self._quiet(actor, lasts, every)):
                    actor.told_until_s = second + int(minutes) * every
                    actor.beats += len(range(second, actor.told_until_s, self._pace.beat_s))

    def _unchanged_until_s(self, actor: Actor, second: int) -> float:
        """Return when the node or a probe target next changes; at most `second` while it is changing."""
        until_s = EVER
        for name in ("", actor.name, *(target.name for target in self._targets(actor))):
            actions_s = self._acts_s.get(name, ())
            if (at := bisect_left(actions_s, second)) < len(actions_s):
                until_s = min(until_s, actions_s[at] - 1.0)
        for patch in actor.patches:
            changes = patch.steady > second or patch.device == "node"
            until_s = min(until_s, second if changes else patch.end - 1.0)
        return until_s

    def _quiet(self, actor: Actor, seconds: range, every: int) -> Quiet:
        until_s = seconds.stop
        targets = [target for target in self._targets(actor) if not target.dense and not target.silences]
        return Quiet(
            node=actor.name,
            boot=actor.boot,
            idle=actor.idle(),
            seconds=seconds,
            lag_s=self._time_s(actor, seconds[0]) - seconds[0],
            beats=range(seconds[0], until_s, self._pace.beat_s),
            targets=[target.name for target in targets if target is not actor],
            probed=until_s - every,
            devices=len(actor.gpus) + len(_OTHERS),
            like=(actor.name, actor.idle(), *actor.patches),
            sample=partial(self._record, actor),
            free_mib=partial(self._free_mib, actor),
        )

    def _record(self, actor: Actor, number: int, second: int) -> StreamRecord:
        """Return a device's sample during a quiet period."""
        t_s, v = self._time_s(actor, second), self._regular(actor, number, second)
        for patch in actor.patches:
            if patch.device in (v["device"], v["device"].partition(":")[0]):
                patch.change(t_s, v["v"])
        return StreamRecord(0, actor.boot, t_s, actor.name, "sample", v)

    def _free_mib(self, actor: Actor, second: int) -> int:
        return actor.sound.free_mib(self._noise(actor, len(actor.gpus) + _OTHERS.index("node"), second))

    # -- scenario events

    def tell(self, line: Line) -> None:
        """Emit a record of the scenario, unless its node is silent."""
        actor = self.named[line.node]
        if actor.silent(line.t) and line.kind != "note":
            return
        v = line.v
        if v.get("source") == "kmsg":
            v = {**v, "line": actor.kernel_line(line.t if line.stamp_t is None else line.stamp_t, v["line"])}
        self._add(line.t, actor, line.kind, v)

    def boot(self, t_s: float, actor: Actor) -> None:
        """Bring the node up again; its first record is a heartbeat."""
        actor.rebooted(t_s)
        self._beat(actor, t_s)

    def crowd(self, crowd: Crowd) -> None:
        """Start emitting a burst of lines."""
        self._pour(iter(crowd.make()))

    def _pour(self, stream: Iterator[Line]) -> None:
        if (line := next(stream, None)) is not None:
            self._told += 1
            heappush(self._ahead, (line.t, self._told, line, stream))


def play(story: Story, hours: float, passes: Passes = _never) -> Iterator[StreamRecord]:
    """Yield a scenario's records, except for the `Quiet` periods that `passes` consumes."""
    return Stage(story).play(hours, passes)


def write(path: Path, header: dict[str, Any], records: Iterable[StreamRecord], truth: Truth) -> int:
    """Write both files and return the number of records. Streams line by line; the bytes are reproducible."""
    encode = msgspec.json.Encoder().encode
    count = 0
    with path.open("wb") as raw, compressing_writer(path, raw) as out:
        out.write(encode(header) + b"\n")
        for record in records:
            line = {"t": record.t_unix_s, "node": record.node, "kind": record.kind, **record.v}
            out.write(encode(line) + b"\n")
            count += 1
    truth_path(path).write_bytes(msgspec.json.format(encode(truth), indent=1) + b"\n")
    return count
