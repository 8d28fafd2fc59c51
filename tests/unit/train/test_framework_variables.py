"""Globals, class attributes and closures of a framework script move, or their change is reported."""

import sys
import types

import pytest
from torch.utils.data import DataLoader

from gridagent.train.frameworks.object_state import ObjectState
from gridagent.train.frameworks.variables import Unmoved, Variables
from gridagent.train.state.packing import pack, unpack

SCRIPT = """
import collections, functools, itertools, random, types, numpy, torch, helpers
x = {start}

def make():
    inner = {start}
    @torch.no_grad()
    def change():
        nonlocal inner
        {closure}
    return change, lambda: inner

change_closure, read_closure = make()

class Callback:
    shared = {start}
    def __init__(self):
        self.own = {start}
    def step(self):
        global x
        {change}
        {attribute}
        {own}
        {imported}
        change_closure()
    def view(self):
        return repr([x, Callback.shared, self.own, helpers.x, read_closure()])
"""
MOVES = [
    ("0", "X += 1"),
    ("None", "X = torch.ones(2)"),
    ("torch.zeros(2)", "X.add_(1)"),
    ("[]", "X.append({'loss': 0.5})"),
    ("{'a': {'b': 0}}", "X['a']['b'] += 1"),
    ("collections.deque(maxlen=2)", "X.append(1)"),
    ("types.SimpleNamespace(n=0)", "X.n += 1"),
    ("list(range(5000))", "X.append(1)"),
]
REPORTED = [
    ("itertools.count()", "next(X)"),
    ("numpy.random.default_rng(0)", "X.random()"),
    ("random.Random(0)", "X.random()"),
    ("torch.zeros(100_000)", "X.add_(1)"),
    ("torch.nn.Linear(2, 2)", "X.weight.data.add_(1)"),
    ("[0] * 100", "X[0] += 1"),
]


@pytest.fixture
def process(monkeypatch):
    """Run the script as a new process would."""

    def run(start, change):
        places = {"change": "x", "closure": "inner", "attribute": "Callback.shared", "own": "self.own"}
        lines = {key: change.replace("X", name) for key, name in {**places, "imported": "helpers.x"}.items()}
        sources = {
            "helpers": f"import collections, itertools, random, types, numpy, torch\nx = {start}",
            "__main__": SCRIPT.format(start=start, **lines),
        }
        for name, source in sources.items():
            module = types.ModuleType(name)
            module.__file__ = f"/scripts/{name}.py"
            monkeypatch.setitem(sys.modules, name, module)
            exec(source, vars(module))
        callback = module.Callback()
        states = [ObjectState({"callback": callback}), Variables([callback])]
        unmoved = Unmoved(states, ())
        unmoved.record_baseline()
        return callback, states, unmoved

    return run


@pytest.mark.parametrize(("start", "change"), MOVES)
@pytest.mark.parametrize("warm_up_steps", [0, 1])
def test_small_values_move(process, start, change, warm_up_steps):
    (rank, sources, unmoved), (spare, targets, _) = process(start, change), process(start, change)
    for callback, steps in ((rank, 3), (spare, warm_up_steps)):
        for _ in range(steps):
            callback.step()
    assert spare.view() != rank.view() or (start, warm_up_steps) == ("None", 1)
    for source, target in zip(sources, targets, strict=True):
        tensors = []
        data = pack(source.state_dict(), tensors)
        target.load_state_dict(unpack(data, [tensor.clone() for tensor in tensors]))
    assert spare.view() == rank.view()
    assert unmoved.changed() == []


@pytest.mark.parametrize(("start", "change"), REPORTED)
def test_other_values_are_reported_once_they_change(process, start, change):
    rank, (attributes, _), unmoved = process(start, change)
    assert unmoved.changed() == []
    rank.step()
    expected = {"x", "helpers.x", "class Callback.shared", "closure make.<locals>.change.inner"}
    expected |= set() if attributes.state_dict() else {"callback.own"}
    assert {text.split("`")[1] for text in unmoved.changed()} == expected


class Counting:
    """A stateful callable, like a collator or a loss function."""

    def __init__(self):
        self.calls = 0

    def __call__(self, batch):
        self.calls += 1
        return batch


def test_a_collator_that_counts_is_reported():
    loader = DataLoader(range(4), collate_fn=Counting())
    unmoved = Unmoved([], (), [loader])
    unmoved.record_baseline()
    assert unmoved.changed() == []
    next(iter(loader))
    assert [text.split("`")[1] for text in unmoved.changed()] == ["Counting.calls"]


def test_a_callable_object_of_the_script_moves(monkeypatch):
    monkeypatch.setitem(sys.modules, Counting.__module__, types.ModuleType("__main__"))
    trainer = types.SimpleNamespace(loss=Counting())
    state = ObjectState({"trainer": trainer})
    trainer.loss([])
    assert state.state_dict() == {"trainer": {"loss": {"calls": 1}}}
