"""Tell what training has changed in the whole job, whenever this process has joined it.

A checkpoint restores only that, since the script's start-up may rightly give a new job other values. The
baseline alone cannot tell it: it has what this process's first step has set, which may be a late step.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from gridagent.train.injected import is_clock
from gridagent.train.state.packing import SCALARS
from gridagent.train.variables import kinds, process
from gridagent.train.variables.baseline import Baseline, Node
from gridagent.train.variables.encoding import KEPT, Record
from gridagent.train.variables.records import tagged_values
from gridagent.train.variables.scopes import Scope, TrainedFlags

#: By the name of an object: attributes that still have the start-up value of the job's first process.
Inherited = dict[str, list[str]]
_ABSENT = object()
#: Begins the names of a framework's own objects, which it sets up for the size and the data of each process.
_TRAINER = "trainer."


class Lineage:
    """One per process."""

    def __init__(self) -> None:
        self._before_first_step: dict[int, Node] = {}
        self._inherited: dict[tuple[str, str], Any] = {}
        self._of_first_step: dict[tuple[str, str], Any] = {}

    def note_start(self, before: Baseline) -> None:
        """Keep the objects as they are before the first step."""
        self._before_first_step = {id(node.value): node for node in before.nodes.values()}

    def mark_first_step(self, baseline: Baseline, hooked: Iterable[Any]) -> None:
        """Count as changed what the first step and the start hooks have set in the script and its callbacks.

        The next process may begin at another step, or in another epoch.

        Args:
            baseline: Of the first step's end.
            hooked: The objects in which a framework's start hooks keep their state.
        """
        owners = [node.name for node in map(baseline.node_of, hooked) if node is not None]
        for node in baseline.nodes.values():
            before = self._before_first_step.get(id(node.value))
            if any(_is_part_of(node.name, owner) for owner in owners):
                self._mark_hooked(baseline, node, before)
            elif before is not None and not node.name.startswith(_TRAINER):
                self._mark_scripts(baseline, node, before)
        self._before_first_step = {}

    def _mark_scripts(self, baseline: Baseline, node: Node, before: Node) -> None:
        if isinstance(node.value, TrainedFlags) and before.attributes != node.attributes:
            baseline.count_as_changed(node, list(node.attributes), [])
        elif isinstance(node.items, list) and len(node.items) != len(before.items or ()):
            baseline.count_as_changed(node, [], [0])
        elif _is_scripts(node):
            self._mark_numbers(baseline, node, before)

    def _mark_hooked(self, baseline: Baseline, node: Node, before: Node | None) -> None:
        """A new process runs the hooks on the loaded state, where they may make other objects, or none."""
        if node.kind is kinds.ARRAY:
            baseline.count_as_changed(node, [], [], content=before is None or before.content != node.content)
        elif isinstance(node.items, list):
            if list(map(id, node.items)) != list(map(id, (before and before.items) or ())):
                baseline.count_as_changed(node, [], [0])
        elif before is not None:
            self._mark_numbers(baseline, node, before)
            made = [
                key
                for key, value in node.attributes.items()
                if baseline.node_of(value) and id(value) not in self._before_first_step
                if _is_replaceable(value) or type(before.attributes.get(key)) in (bool, int, float, str)
            ]
            baseline.count_as_changed(node, [key for key in made if not kinds.is_fixed(key)], [])
        elif not _holds_handle(baseline.records[node.name]):
            items = _new_numbers(None, node.items) if node.items else []
            made = [
                key
                for key, value in node.attributes.items()
                if _is_replaceable(value) and not is_clock(value)
            ]
            baseline.count_as_changed(node, [key for key in made if not kinds.is_fixed(key)], items)

    def _mark_numbers(self, baseline: Baseline, node: Node, before: Node) -> None:
        items = _new_numbers(before.items, node.items) if isinstance(node.items, dict) else []
        attributes = _new_numbers(before.attributes, node.attributes)
        self._of_first_step |= {(node.name, key): node.attributes[key] for key in attributes}
        baseline.count_as_changed(node, attributes, items)

    def adopt(
        self,
        baseline: Baseline,
        objects: Mapping[str, Any],
        changes: Mapping[str, Record],
        inherited: Inherited,
    ) -> None:
        """Go on counting as another process has, whose variables were just loaded into these objects."""
        self._inherited = {}
        for name, value in objects.items():
            if (node := baseline.node_of(value)) is None:
                continue
            change = changes.get(name)
            changed = change[2].keys() - inherited.get(name, ()) if change else set()
            if change:
                _count_as_changed(baseline, node, changed, change)
            for key, item in baseline.differing_scalars(node).items():
                if key not in changed:
                    self._inherited[node.name, key] = item

    def marks_in(self, changes: Mapping[str, Record]) -> tuple[Inherited, Inherited]:
        """Return two sets of entries of these changes.

        The first only differ between the start-ups of two processes. The second are as this process's first
        step has left them.
        """
        marks: tuple[Inherited, Inherited] = {}, {}
        for found, values in (marks[0], self._inherited), (marks[1], self._of_first_step):
            for (name, key), value in values.items():
                if name in changes and changes[name][2].get(key, _ABSENT) == value:
                    found.setdefault(name, []).append(key)
        return marks

    def put_own_first_step(self, changes: Mapping[str, Record], of_first_step: Inherited) -> None:
        """Keep this process's values for such entries. With other ranks or arguments, they rightly differ."""
        for (name, key), value in self._of_first_step.items():
            if key in of_first_step.get(name, ()):
                changes[name][2][key] = value


def move_to_start(inherited: Inherited, changes: Mapping[str, Record], start: Mapping[str, Record]) -> None:
    """Leave in `changes` what training has changed, and give `start` the job's own start-up values.

    The start of a process that has joined later lacks what the start hooks have set, since it runs them last.
    """
    for name, keys in inherited.items():
        for key in keys:
            value = changes[name][2].pop(key)
            if name in start:
                start[name][2][key] = value


def _is_part_of(name: str, owner: str) -> bool:
    """The layers of a model have no hooks of a framework's, and each process builds their caches itself."""
    rest = name.removeprefix(owner)
    return name.startswith(owner) and rest[:1] in ("", ".", "[") and not rest.startswith("._modules")


def _is_scripts(node: Node) -> bool:
    kind = type(node.value)
    is_holder = kind is dict or issubclass(kind, Scope) or node.kind in (kinds.CELL, kinds.CLASS)
    return is_holder or "(class)" in node.attributes or kind.__name__.endswith("Namespace")


def _new_numbers(before: Mapping[Any, Any] | None, after: Mapping[Any, Any]) -> list[Any]:
    """A time, a port or a text that a process sets as it begins to train is its own."""
    return [
        key
        for key, value in after.items()
        if type(value) in (bool, int, float) and not (is_clock(value) or process.names_a_place(key))
        if type(old := (before or {}).get(key)) is not type(value) or old != value
    ]


def _is_replaceable(value: Any) -> bool:
    """A container or an array is not, since it is paired with another process's by an unchanged way."""
    return type(value) not in (list, dict, set) and kinds.kind_of_class(type(value)) is not kinds.ARRAY


def _holds_handle(record: Record) -> bool:
    """Such an object is a writer or a client, which each process makes for itself."""
    return any(encoded[0] == KEPT for _, encoded in tagged_values(record))


def _count_as_changed(baseline: Baseline, node: Node, keys: set[str], change: Record) -> None:
    attributes = [
        key for key in keys if not kinds.is_fixed(key) and _is_replaceable(node.attributes.get(key))
    ]
    items: list[Any] = []
    if isinstance(change[3], dict) and isinstance(node.items, dict):
        items = [key for key in change[3] if type(node.items.get(key, _ABSENT)) in SCALARS]
    elif isinstance(change[3], list) and node.items and type(node.items[0]) in SCALARS:
        items = [0]
    baseline.count_as_changed(node, attributes, items, content=change[3] is None and change[4] is not None)
