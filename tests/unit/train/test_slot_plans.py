"""Whatever a slot reads by a plan equals what a snapshot finds by looking at everything."""

import collections
import random
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train.injected import Subject
from gridagent.train.loaders.known_settings import KnownSettings
from gridagent.train.rank.inventory import RankState, digests
from gridagent.train.rank.quick_inventory import QuickInventory, StructureChanged
from gridagent.train.rank.tables import Tables
from gridagent.train.slots import slot_format
from gridagent.train.slots.direct_copy import DirectCopy
from gridagent.train.state import plain_trees
from gridagent.train.state.followed import PlannedFingerprinter
from gridagent.train.state.packing import pack, unpack
from gridagent.train.transport import partial
from gridagent.train.variables import arrays, encoding, interpreter

SCALARS = [None, True, 0, -3, 1 << 41, (1 << 64) - 1, 0.5, -0.0, float("inf"), "a", "ü", b"b"]


@pytest.fixture(params=[True, False], ids=["with write counters", "as in Python 3.13"])
def any_interpreter(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(interpreter, "counted_dict", lambda _: None)


def plain_tree(chance, depth=3):
    kind = chance.choice([None, dict, list, tuple]) if depth else None
    if kind is None:
        return chance.choice(SCALARS)
    items = [plain_tree(chance, depth - 1) for _ in range(chance.randrange(4))]
    return (
        {chance.choice([at, f"k{at}"]): item for at, item in enumerate(items)}
        if kind is dict
        else kind(items)
    )


def any_value(chance):
    odd = [
        lambda: torch.rand(2),
        lambda: torch.rand(4)[1:],
        lambda: {"loss": torch.rand((), requires_grad=True) * 2},
        lambda: numpy.float64(chance.random()),
        lambda: numpy.arange(3),
        lambda: 1 << 70,
    ]
    return chance.choice(odd)() if chance.random() < 0.3 else plain_tree(chance, 2)


@pytest.mark.parametrize("seed", range(40))
def test_a_plain_tree_comes_back_with_its_classes(seed):
    chance = random.Random(seed)
    trees = [plain_tree(chance, 4) for _ in range(4)]
    assert repr(plain_trees.decode(plain_trees.encode(trees))) == repr(trees)


def test_no_other_tree_counts_as_plain():
    cycle = []
    cycle += [cycle] * 30
    for odd in (
        numpy.float64(1),
        bytearray(1),
        {1},
        {(1,): 2},
        collections.Counter(),
        1 << 64,
        "\ud800",
        cycle,
    ):
        assert plain_trees.encode([{"a": [odd]}]) is None


class Holder:
    pass


class OtherHolder:
    pass


def change_something(chance, script, registered):
    owner = chance.choice([script, script.inner, script.module])
    key = f"v{chance.randrange(3)}"
    chance.choice(
        [
            lambda: setattr(owner, key, any_value(chance)),
            lambda: setattr(owner, key, chance.randrange(3)),
            lambda: vars(owner).pop(key, None),
            lambda: setattr(script.inner, "__class__", chance.choice([Holder, OtherHolder])),
            lambda: setattr(script.inner, "__dict__", {**vars(script.inner), key: 7}),
            lambda: script.rows.append(chance.random()),
            lambda: script.data.__setitem__(-1, chance.random()),
            lambda: script.counts.__setitem__(key, 1),
            lambda: script.counts.clear(),
            lambda: script.ordered.move_to_end(chance.choice("ab")),
            lambda: script.total.add_(1),
            lambda: script.small.__setitem__(0, chance.random()),
            lambda: registered.__setitem__(key, any_value(chance)),
        ]
    )()


@pytest.mark.parametrize("seed", range(12))
def test_any_change_of_the_variables_gives_a_snapshots_entries(any_interpreter, seed):
    chance = random.Random(seed)
    script = SimpleNamespace(inner=Holder(), module=nn.Dropout(), rows=[], data=[0.0] * 5000, v0=0)
    script.counts, script.ordered = collections.defaultdict(int), collections.OrderedDict(a=1, b=2)
    script.total, script.small = torch.zeros(2), numpy.zeros(2)
    registered = {"v0": 0}
    state = RankState({"script": script, "registered": registered})
    state.variables.step_ended(looks=False)
    quick = QuickInventory(state, [])
    for _ in range(60):
        for _ in range(chance.randrange(3)):
            change_something(chance, script, registered)
        found = digests(quick.read()[1])
        assert found == digests(partial.live_inventory(state))
        if chance.random() < 0.1:
            state.variables.look_closely()


def test_a_new_order_of_an_ordered_dict_is_found(any_interpreter):
    script = SimpleNamespace(ordered=collections.OrderedDict(a=1, b=1))
    variables = RankState({"script": script}).variables
    variables.step_ended(looks=False)
    assert not variables.capture().changes
    script.ordered.move_to_end("a")
    assert list(variables.capture().changes["script.ordered"][3]) == ["b", "a"]


def test_a_tiny_tensor_is_recorded_as_any_other(monkeypatch):
    script = SimpleNamespace(old=torch.zeros(2))
    variables = RankState({"script": script}).variables
    variables.step_ended(looks=False)
    script.old += 1
    whole = torch.rand(2, 3)
    script.new = [whole[1], whole, whole.detach(), whole.T, torch.tensor(True), torch.rand(2).bfloat16()]
    script.new += [torch.rand((), dtype=torch.cfloat).conj().imag, torch.ones(1, requires_grad=True)]
    script.new += [torch.empty(0), torch.ones(2).to_sparse(), torch.ones(2, device="meta"), script.old[:1]]
    quick = variables.send(variables.capture(whole=True))
    assert quick.records()["script.new[4]"][4][1] == encoding.INLINE
    monkeypatch.setattr(arrays, "address_if_tiny", lambda _: 0)
    assert variables.send(variables.capture(whole=True)) == quick


@pytest.mark.parametrize("seed", range(10))
def test_a_planned_fingerprint_is_that_of_the_walk(seed):
    chance = random.Random(seed)
    root = SimpleNamespace(count=0, rows=[], inner=SimpleNamespace(table={"a.b": 0, 3: 0}))
    roots = {chance.choice(["", "main()"]): root}
    taker = PlannedFingerprinter(lambda: Subject({}, {}, roots), {})
    rare = [
        lambda: root.rows.extend([1] * 40),
        root.rows.clear,
        lambda: setattr(root, "count", torch.rand(1)),
    ]
    for step in range(40):
        root.count, root.inner.table["a.b"], root.inner.table[3] = step, chance.random(), -step
        root.rows.append(step)
        if step and chance.random() < 0.1:
            chance.choice(rare)()
        if not step % 10:
            taker.take()
        assert taker.take_by_plan(roots.get) == taker.take_followed()
        assert step or taker._plan is not None


STRUCTURES = {
    "add a buffer": lambda model: model[1].register_buffer("new", torch.ones(1)),
    "replace a table": lambda model: vars(model[0]).update(_parameters={}),
    "replace all attributes": lambda model: setattr(model[0], "__dict__", vars(nn.Linear(2, 2, bias=False))),
    "add a child": lambda model: model[1].add_module("new", nn.ReLU()),
    "tie weights": lambda model: setattr(model[2], "weight", model[0].weight),
}


@pytest.mark.parametrize("name", STRUCTURES)
def test_tables_follow_replaced_tensors_and_refuse_a_new_structure(any_interpreter, name):
    model = nn.Sequential(nn.Linear(2, 2), nn.ReLU(), nn.Linear(2, 2))
    tables = Tables(model.modules(), [])
    model.eval()
    model[0].bias = nn.Parameter(torch.ones(2))
    vars(model[2])["_parameters"] = {**model[2]._parameters, "bias": nn.Parameter(torch.ones(2))}
    assert list(map(id, tables.read())) == list(map(id, model.parameters()))
    STRUCTURES[name](model)
    for _ in range(2):
        with pytest.raises(StructureChanged):
            tables.read()


def test_a_loaders_settings_are_read_anew_after_any_change(any_interpreter):
    sampler = DistributedSampler(range(8), num_replicas=1, rank=0)
    loader = DataLoader(range(8), sampler=sampler, generator=torch.Generator())
    known = KnownSettings()
    for change in (
        lambda: sampler.set_epoch(3),
        lambda: loader.generator.manual_seed(1),
        lambda: setattr(sampler, "generator", torch.Generator()),
        lambda: vars(loader).update(sampler=DistributedSampler(range(8), num_replicas=1, rank=0)),
    ):
        before = [known.read([loader]) for _ in range(3)]
        change()
        assert before[-1] != known.read([loader]) == KnownSettings().read([loader])


def test_a_direct_copy_refuses_a_tensor_that_was_transposed_in_place():
    tensor = torch.rand(2, 2)
    entries = RankState({"values": {"one": tensor}}).inventory()[1:2]
    places, size_bytes = slot_format.place(entries)
    slot = memoryview(bytearray(size_bytes))
    direct = DirectCopy([slot], places)
    assert [direct.copy(0, [tensor.add_(1)]) for _ in range(2)] == [False, True]
    assert torch.equal(slot_format.tensor_at(slot, places[0]), tensor)
    assert not direct.copy(0, [tensor.t_()])


def test_packing_goes_on_after_a_key_that_is_no_string():
    tensors = []
    tree = {"a": torch.ones(1), 2: torch.ones(1), "c": 3}
    assert list(unpack(pack(tree, tensors), tensors)) == ["a", 2, "c"]
    assert len(tensors) == 2
