"""All of a rank's state that is in no registered module, optimizer or loader."""

import contextlib
import logging
import os
import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import msgspec
from torch import Tensor, nn

from gridagent.train.injected import ACCEPTS_CHANGES
from gridagent.train.variables import encoding, hooks, kinds, lineage, matching, records
from gridagent.train.variables.baseline import Baseline, Snapshot, encode
from gridagent.train.variables.encoding import Record
from gridagent.train.variables.handle_watch import WATCH
from gridagent.train.variables.kinds import Registered, Surroundings
from gridagent.train.variables.process import Process
from gridagent.train.variables.records import ROOT, Stuck
from gridagent.train.variables.restoring import BUILT_DIFFERENTLY, RestoreTarget, VariableRestorer
from gridagent.train.variables.scopes import Scope, WorkingDirectory
from gridagent.train.variables.settings import TorchSettings

#: A close look may take this share of the time, and comes at least once in so many steps if it does not.
_LOOK_SHARE, _LOOK_STEPS_MAX = 0.005, 256
_FIRST_LOOKS = 2
#: Parameters that nobody has registered are read within this share: scripts blend them through `.data`.
_PARAMETERS_SHARE = 0.002
#: So many of those that cannot move are named.
MISSED_MAX = 12
_ALL = "all variables"
_HAVE_PLACE = (kinds.GENERATOR.tag, kinds.FILE.tag)
_UNREAD = Stuck(_ALL, "the rank could not read them")
_log = logging.getLogger("gridagent.train")


class Sent(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot as it leaves its process, without its large tensors."""

    start: str = ""  #: the blob with the baseline
    changes: bytes = b"\x80"
    blobs: dict[str, bytes] = {}  #: by digest
    sums: dict[str, str] = {}  #: unused; it keeps the places of the fields in stored snapshots
    changes_only: bool = False  #: it is another rank's, whose start-up values do not apply
    inherited: lineage.Inherited = {}
    of_first_step: lineage.Inherited = {}  #: changes that no later step has made
    ranks: str = ""  #: of the sender's job

    def records(self) -> dict[str, Record]:
        found: dict[str, Record] = msgspec.msgpack.decode(self.changes)
        return found

    def stuck(self) -> list[Stuck]:
        """Return what is missing from it."""
        if not self.start:
            return [_UNREAD]
        _, start, _ = _read_start(self.blobs[self.start])
        return records.stuck_in(records.reachable(start, self.records()))


def _read_start(data: bytes) -> tuple[Process, dict[str, Record], dict[str, bytes]]:
    return msgspec.msgpack.decode(data, type=tuple[Process, dict[str, Record], dict[str, bytes]])


class _Roots(Scope):
    def __init__(self, named: Mapping[str, Any]) -> None:
        self.named, self.frames = named, dict[str, Any]()

    def read(self) -> dict[str, Any]:
        return {**self.named, **self.frames}

    def write(self, values: Mapping[str, Any]) -> None:
        """The roots are what they are."""


class Variables:
    """Finds, saves and restores them. For the training thread.

    Args:
        registered: returns what the walk must not enter, as it is now.
    """

    def __init__(self, registered: Callable[[], Registered]) -> None:
        self.roots: dict[str, Any] = {}  #: by names that are equal in all processes
        self.hooked: list[Any] = []  #: the objects in which a framework's start hooks keep their state
        self.missed: list[Stuck] = []  #: what the last `load` could not set
        self.left_behind: list[Stuck] = []  #: what the state of the last `load` lacked
        self.lost_places: list[Stuck] = []  #: those of both that are a place in an iterator or a file
        self._lineage = lineage.Lineage()
        self.load_again: Callable[[], None] | None = None  #: repeats the last `load`
        self._overwritten: set[tuple[int, str]] = set()
        self.stuck: list[Stuck] = []  #: what cannot move, as of the last close look
        self.renamed: dict[str, str] = {}  #: paths that loads have replaced by the rank's
        self.effort = 1.0  #: scales the shares of the time that looking for changes may take
        self._has_trained_before = self._has_looked = False
        self._registered, self._around, self._root = registered, Surroundings(), _Roots(self.roots)
        self._follows_script = self._has_own_loop = False
        self._baseline: Baseline | None = None
        self._hooks: dict[str, list[Any]] = {}
        self._steps = self._looked_at_step = 0
        self._next_look_s = 0.0
        self._next_parameters_s = 0.0

    def follow_script(self, *, installed_too: bool) -> None:
        """Walk from the script's frames too. `installed_too`: the caller's package counts as the script."""
        self._follows_script, self._has_own_loop = True, installed_too
        self.roots["(working directory)"] = WorkingDirectory()
        self.roots["(torch)"] = TorchSettings()
        self.roots[WATCH] = self._around.handle_watch
        if installed_too:
            self._around.stack.adopt_caller()

    @property
    def is_before_first_step(self) -> bool:
        """Whether the script is followed, and has not finished a step in this process."""
        return self._follows_script and not self._steps

    def note_start(self) -> None:
        """Note the script's values before its first step."""

        def note(baseline: Baseline) -> Snapshot:
            self._lineage.note_start(baseline)
            return Snapshot()

        self._walk(note)
        self._baseline = None

    def in_scope(self, only: str | None = None) -> dict[str, Any]:
        """Return the variables of the script's running functions and of their modules, by scope."""
        stack, found = self._around.stack, {}
        try:
            for name, scope in stack.enter().items() if self._follows_script else ():
                if only is None or name == only:
                    kind = kinds.VALUES if isinstance(scope, Scope) else kinds.GLOBALS
                    found[name] = kind.attributes(scope, self._around)
            return found
        finally:
            stack.leave()

    def send_parameters(self) -> None:
        """Note that the script has ended a training run, whose models a new process cannot build."""
        self._has_trained_before = True
        if self._baseline is not None:
            self._baseline.send_parameters()

    def release(self) -> None:
        """Let go of the script's frames and objects, so that Python finalizes them as it would without us."""
        self._baseline, self._hooks, self._follows_script = None, {}, False
        self._around.handle_watch.clear()
        self._around, self._root = Surroundings(), _Roots(self.roots)

    def step_ended(self, *, looks: bool = True) -> bool:
        """Take the baseline after the first step and, if it `looks`, a close look now and then.

        Returns whether `stuck` was renewed since the last call.
        """
        self._steps += 1
        if self._steps == 1:
            self._baseline = None
            self.stuck = self.find_stuck(self._walk(self._begin))
            return True
        if looks:
            self._look_if_due()
        has_looked, self._has_looked = self._has_looked, False
        return has_looked

    def _begin(self, baseline: Baseline) -> Snapshot:
        self._lineage.mark_first_step(baseline, self.hooked)
        return baseline.capture(encoding.EACH_STEP)

    def _look_if_due(self) -> None:
        is_due = self._steps >= min(2 * self._looked_at_step, self._looked_at_step + _LOOK_STEPS_MAX)
        if is_due and (self._steps <= _FIRST_LOOKS or time.monotonic() >= self._next_look_s):
            self._looked_at_step = self._steps
            self.look_closely()
        elif (began_s := time.monotonic()) >= self._next_parameters_s:
            self.note_hidden_writes(nn.Parameter)
            self._next_parameters_s = began_s + (time.monotonic() - began_s) / (
                _PARAMETERS_SHARE * self.effort
            )

    def note_inner_calls(self, *, are_over: bool) -> None:
        """`are_over`: the calls between the `attempt` block and `end_step` change nothing afterwards."""
        self._around.stack.are_inner_calls_over = are_over

    def note_hidden_writes(self, kind: type = object) -> None:
        """Find the writes that a tensor's version does not show."""

        def note(baseline: Baseline) -> Snapshot:
            baseline.note_hidden_writes(kind)
            return Snapshot()

        self._walk(note)

    @property
    def misses(self) -> int:
        """A number that rises when a closer look finds a change that the last `capture` has missed."""
        return self._baseline.misses if self._baseline else 0

    def look_for_misses(self) -> None:
        """Bring `misses` up to date. Unlike `look_closely`, it may be called in the middle of a step."""
        with self._entered() as baseline:
            baseline.misses += len(baseline.hidden_writes()) + self._around.handle_watch.look()
            baseline.check_containers()

    def unchanged_arrays(self) -> dict[str, Any]:
        """Return the tensors and NumPy arrays that `capture` leaves out, since they count as unchanged."""
        return self._baseline.unchanged_arrays() if self._baseline else {}

    def look_closely(self) -> None:
        """Find the changes that are too costly to look for in every step, and what is `stuck`."""
        began_s = time.monotonic()

        def look(baseline: Baseline) -> Snapshot:
            snapshot = self._find_changes(baseline)
            baseline.tidy_up(snapshot)
            return snapshot

        self.stuck = self.find_stuck(self._walk(look))
        self._next_look_s = began_s + (time.monotonic() - began_s) / (_LOOK_SHARE * self.effort)
        self._has_looked = True

    def find_all_changes(self) -> None:
        """Like `look_closely`, but renew `stuck` only as often as its share of the time allows."""
        if time.monotonic() >= self._next_look_s:
            self.look_closely()
        else:
            self._walk(self._find_changes)

    def _find_changes(self, baseline: Baseline) -> Snapshot:
        self._around.registered = self._registered()
        baseline.misses += self._around.handle_watch.look()
        return baseline.look_closely()

    def _walk(self, walk: Callable[[Baseline], Snapshot]) -> Snapshot:
        try:
            with self._entered() as baseline:
                return walk(baseline)
        except Exception as error:  # the script's objects may be anything, and training must go on
            _log.debug("cannot read the script's variables", exc_info=True)
            return Snapshot(failure=f"reading them failed with {type(error).__name__}: {error}")

    @contextlib.contextmanager
    def _entered(self) -> Iterator[Baseline]:
        stack = self._around.stack
        self._root.frames = stack.enter() if self._follows_script else {}
        try:
            if self._baseline is None:
                self._around.registered, self._around.parameters = self._registered(), {}
                self._around.handle_watch.clear()
                self._baseline = Baseline(self._root, self._around)
                if self._has_trained_before:
                    self._baseline.send_parameters()
                self._hooks = self._read_hooks()
            yield self._baseline
        finally:
            stack.leave()

    # ------------------------------------------------------------------------------- within a process

    def capture(self, *, whole: bool = False) -> Snapshot:
        """Save them. Without `whole`, leave out what would cost too much in every step."""
        return self._walk(lambda baseline: baseline.capture(encoding.WHOLE if whole else encoding.EACH_STEP))

    def send_whole(self) -> tuple[Sent, bytes, dict[str, Tensor]]:
        """Like `send` of a whole `capture`, but quick if it is repeated.

        The blob that `Sent.start` names is returned apart, and so are the large tensors.
        """
        baseline, stack = self._baseline, self._around.stack
        if baseline is None:
            snapshot = self.capture(whole=True)
        else:
            try:
                self._root.frames = stack.enter() if self._follows_script else {}
                snapshot = baseline.capture(encoding.WHOLE, by_plan=True)
            except Exception:  # the usual way reports it
                snapshot = self.capture(whole=True)
            finally:
                stack.leave()
        sent = self.send(snapshot)
        return sent, sent.blobs.pop(sent.start, b""), snapshot.large

    def restore(self, snapshot: Snapshot) -> None:
        """Go back to a snapshot. Large tensors stay as they are."""
        if snapshot.failure:
            return
        with self._entered() as baseline:
            known = {name: node.value for name, node in baseline.nodes.items()} | snapshot.objects
            items = baseline.chunk_items | snapshot.chunk_items
            wanted = RestoreTarget(baseline.records, snapshot.changes, snapshot.large, chunk_items=items)
            VariableRestorer(wanted, known, baseline, self._around)

    def find_stuck(self, snapshot: Snapshot) -> list[Stuck]:
        """Return what a new process would lack."""
        if snapshot.failure or self._baseline is None:
            return [Stuck(_ALL, snapshot.failure)]
        found = _each_once(records.stuck_in(self._baseline.reachable(snapshot), self._baseline.links))
        for loop in self._around.stack.library_loops() if self._has_own_loop else ():
            found.append(Stuck("", "it is in an installed library", loop))
        return found + self._changed_hooks()

    def _changed_hooks(self) -> list[Stuck]:
        """Return the modules and optimizers whose hooks a new process would not have."""
        now = self._read_hooks()
        added = (name for name in now | self._hooks if now.get(name) != self._hooks.get(name))
        return [Stuck(name, "its hooks have changed since the first step") for name in added]

    def reachable(self, tags: Collection[str]) -> dict[str, tuple[str, Any]]:
        """Return the tag and the object for all of these kinds that the script holds now, by name."""
        snapshot = self.capture(whole=True)
        if snapshot.failure or (baseline := self._baseline) is None:
            return {}
        objects = {name: node.value for name, node in baseline.nodes.items()} | snapshot.objects
        found = baseline.reachable(snapshot).items()
        return {name: (one[0], objects[name]) for name, one in found if one[0] in tags and name in objects}

    def holds(self, value: Any) -> bool:
        """Return whether an object has been among them since the first step."""
        with self._entered() as baseline:
            return id(value) in baseline.index.names

    def objects(self) -> dict[str, Any]:
        """Return the objects of the baseline, by name."""
        with self._entered() as baseline:
            return {name: node.value for name, node in baseline.nodes.items()}

    def _read_hooks(self) -> dict[str, list[Any]]:
        assert self._baseline is not None
        owners = (node for node in self._baseline.nodes.values() if node.kind.tag in ("module", "optimizer"))
        return {node.name: found for node in owners if (found := hooks.of(node.value))}

    # ------------------------------------------------------------------------------- between processes

    def send(self, snapshot: Snapshot, *, changes_only: bool = False) -> Sent:
        """Return a snapshot for another process."""
        if snapshot.failure or self._baseline is None:
            return Sent()
        digest, start = self._baseline.start()
        blobs = {**snapshot.blobs, digest: start}
        inherited, of_first_step = self._lineage.marks_in(snapshot.changes)
        changes = encode(snapshot.changes)
        return Sent(digest, changes, blobs, {}, changes_only, inherited, of_first_step, _ranks())

    def reset(self) -> None:
        """Go back to the first step."""
        self.restore(Snapshot())

    def load(
        self,
        sent: Sent,
        large: Mapping[str, Tensor],
        *,
        changes_only: bool = False,
        is_after_hooks: bool = False,
    ) -> None:
        """Take another process's. Raises `msgspec.MsgspecError` and `KeyError` for damaged ones."""
        if not sent.start:
            self.missed = [_UNREAD]
            self.left_behind = self.lost_places = []
            return
        origin, start, blobs = _read_start(sent.blobs[sent.start])
        is_partial = changes_only or sent.changes_only
        all_arrays = self._has_trained_before and not sent.changes_only
        changes = sent.records()
        if changes_only:
            lineage.move_to_start(sent.inherited, changes, start)
        if changes_only and (sent.ranks != _ranks() or os.environ.get(ACCEPTS_CHANGES)):
            self._lineage.put_own_first_step(changes, sent.of_first_step)
        wanted = RestoreTarget(start, changes, large, blobs | sent.blobs, {}, origin, is_partial, all_arrays)
        wanted.overwritten = self._overwritten
        wanted.is_after_hooks = is_after_hooks
        with self._entered() as baseline:
            self._around.registered = self._registered()
            known = matching.by_start(start, baseline, baseline.capture(encoding.EACH_STEP).changes)
            done = VariableRestorer(wanted, known | {ROOT: self._root}, baseline, self._around)
            if not sent.changes_only:
                baseline.scan()
                self._lineage.adopt(baseline, done.objects, changes, sent.inherited)
        self.missed = list(dict.fromkeys(done.missed))
        self.left_behind = _each_once(records.stuck_in(done.records))
        self.lost_places = [
            *(one for one in self.left_behind if one.why.startswith(encoding.HIDDEN_POSITION)),
            *(one for one in self.missed if done.records.get(one.name, [""])[0] in _HAVE_PLACE),
        ]
        self.renamed |= done.renamed
        if not is_after_hooks:  # a job of another size has wrapped `load_again`, and needs that each time
            self.load_again = lambda: self.load(sent, large, changes_only=changes_only, is_after_hooks=True)

    def missed_lines(self) -> list[str]:
        """Describe the first few of `missed`."""
        return [describe(one) for one in self.missed[:MISSED_MAX]]

    def note_overwritten(self, before: Snapshot, after: Snapshot) -> None:
        """Have `load_again` also restore the start-up values of whole numbers that differ between these.

        A start hook that runs twice may count twice, as Lightning's weight averaging does with the epochs.
        """
        nodes = self._baseline.nodes if self._baseline else {}
        for name in after.changes.keys() & nodes.keys():
            earlier = before.changes[name][2] if name in before.changes else {}
            for key, value in after.changes[name][2].items():
                if isinstance(value, int) and earlier.get(key) != value:
                    self._overwritten.add((id(nodes[name].value), key))

    def end_takeover(self) -> None:
        """Free what `load_again` holds, and count the hooks that the start hooks have added as start-up."""
        self.load_again = None
        self._overwritten = set()
        if self._baseline is not None:
            self._hooks = self._read_hooks()


def _each_once(stuck: list[Stuck]) -> list[Stuck]:
    """The script may have read a handle of its start-up, and then have put another in its place."""
    return list({describe(one): one for one in stuck}.values())


def is_same(one: Snapshot, other: Snapshot) -> bool:
    """Return whether nothing changed between two snapshots, large tensors apart. Waits for the device."""
    return encode(one.changes) == encode(other.changes)


def plain_name(name: str) -> str:
    """Return a variable's name as the script's author knows it."""
    return re.sub(
        r"^.*\(closure (\w+)\)", r"\1", name.removeprefix(f"{WATCH}.").removeprefix("__main__.").rstrip("'")
    )


def subject_of(stuck: Stuck) -> str:
    """Return what cannot move, for the middle of a sentence."""
    return f"the position of the loop at {stuck.loop}" if stuck.loop else f"`{plain_name(stuck.name)}`"


def describe(stuck: Stuck) -> str:
    """Return a line for a plan."""
    what = f"{stuck.loop}: the position of this loop" if stuck.loop else subject_of(stuck)
    if stuck.why.startswith(encoding.HIDDEN_POSITION):
        remedy = (
            "Register the loader, and read it with `session.batches(loader)`; or index a list by a counter"
        )
    elif stuck.why == BUILT_DIFFERENTLY:
        remedy = "If training depends on it, set a seed before it is built"
    else:
        remedy = "If training depends on it, keep it in tensors and plain values, or compute it from the step"
    return f"{what} does not move with the rank: {stuck.why}. {remedy}"


def _ranks() -> str:
    return os.environ.get("WORLD_SIZE", "")
