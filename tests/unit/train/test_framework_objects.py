"""Attributes of callbacks and the like move once they have changed, and only then."""

import random
from collections import defaultdict, deque

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gridagent.train.frameworks import support
from gridagent.train.frameworks.object_state import ObjectState
from gridagent.train.state.inventory import StateError, digests, tree_entries
from gridagent.train.state.packing import pack, unpack


class Meter:
    def __init__(self):
        self.total = 0.0


class Callback:
    def __init__(self, place):
        self.place, self.file = place, object()
        self.count, self.best, self.losses = 0, None, []
        self.recent, self.seen, self.by_name = deque(maxlen=3), set(), defaultdict(list)
        self.meter, self.mean = Meter(), torch.zeros(2)
        self.python, self.numpy = random.Random(1), np.random.default_rng(1)

    def view(self):
        drawn = self.python.getstate(), self.numpy.bit_generator.state
        kept = self.losses, list(self.recent), self.seen, dict(self.by_name), self.meter.total
        return self.count, self.best, *kept, self.mean.tolist(), drawn, getattr(self, "late", None)


CHANGES = [
    lambda c: setattr(c, "count", c.count + 1),
    lambda c: setattr(c, "best", 0.5),
    lambda c: setattr(c, "late", [c.count]),
    lambda c: c.losses.append(c.count),
    lambda c: c.recent.append(c.python.random()),
    lambda c: c.seen.add(c.count),
    lambda c: c.by_name["loss"].append(c.numpy.random()),
    lambda c: setattr(c.meter, "total", c.meter.total + 1),
    lambda c: c.mean.add_(1),
]
changes = st.lists(st.sampled_from(CHANGES), max_size=8)


def sent(state):
    tensors = []
    data = pack(state.state_dict(), tensors)
    return unpack(data, [tensor.clone() for tensor in tensors])


@given(on_the_rank=changes, in_the_warm_up=changes, deferred=st.booleans())
def test_the_new_process_gets_the_ranks_attributes(on_the_rank, in_the_warm_up, deferred):
    rank, spare = Callback("rank"), Callback("spare")
    source, target = ObjectState({"c": rank}), ObjectState({"c": spare}, deferred=deferred)
    losses = spare.losses
    for callback, some in ((rank, on_the_rank), (spare, in_the_warm_up)):
        for change in some:
            change(callback)
    target.load_state_dict(sent(source))
    target.apply()
    assert spare.view() == rank.view()
    assert (spare.place, spare.losses is losses, type(spare.by_name)) == ("spare", True, defaultdict)
    ours, theirs = (digests(tree_entries("c", "other", one.state_dict())) for one in (source, target))
    assert ours == theirs


def test_other_callbacks_are_refused():
    with pytest.raises(StateError, match="the rank has 1 EarlyStopping, but this process does not"):
        ObjectState({}).load_state_dict({"1 EarlyStopping": {"wait": 1}})


def test_an_untested_version_and_a_missing_private_name_are_reported(monkeypatch):
    monkeypatch.setitem(support.TESTED, "torch", (".".join(torch.__version__.split(".")[:2]),))
    assert support.untested("torch", needs=[(torch, "nn")]) == ""
    assert "has no _gone" in support.untested("torch", needs=[(torch, "nn _gone")])
    for version, tested in [("0.2.2", True), ("0.2.2.post1", True), ("0.2.1", False), ("0.2.20", False)]:
        monkeypatch.setattr(support, "version_of", lambda _package, version=version: version)
        assert (support.untested("torchtitan") == "") == tested
    monkeypatch.setitem(support.TESTED, "torch", ("1.0",))
    assert "is not tested with this gridagent; tested: 1.0" in support.untested("torch")
