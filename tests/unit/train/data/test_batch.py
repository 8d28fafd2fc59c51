"""Batches are compared by their content, whatever holds it."""

from collections import UserDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.testing._internal.two_tensor import TwoTensor

from gridagent.train.loaders.batch import Opaque, Sample, contents


@dataclass
class Item:
    x: Any
    __slots__ = ("x",)


class Named:
    def __init__(self, x: Any) -> None:
        self.x = x


@pytest.mark.parametrize(
    "wrap", [lambda x: x, lambda x: [x, (x,)], lambda x: {"a": x}, Item, Named, UserDict]
)
@pytest.mark.parametrize("change", ["write", "replace"])
def test_an_in_place_change_is_detected_in_any_container(wrap: Callable[[Any], Any], change: str) -> None:
    for value in (torch.ones(2), np.ones(2), bytearray(b"ab")):
        holder = [wrap({"in": value})]
        before = contents(holder)
        assert contents(holder) == before
        if change == "replace":
            holder[0] = wrap({"in": torch.ones(2) * 2})
        elif isinstance(value, bytearray):
            value[0] = 0
        else:
            value += 1
        assert contents(holder) != before


@pytest.mark.parametrize("value", [object(), iter([1]), np.array([object()]), (lambda: 1)])
def test_a_value_that_cannot_be_tracked_raises(value: object) -> None:
    with pytest.raises(Opaque):
        contents({"x": [value]})
    loop: list[Any] = []
    loop.append(loop)
    with pytest.raises(Opaque, match="contains itself"):
        contents(loop)


class Unreadable(UserDict):
    def __getitem__(self, key: str) -> Any:
        raise OSError("its file is closed")


def made_for_inference() -> Tensor:
    with torch.inference_mode():
        return torch.ones(2)


@pytest.mark.filterwarnings("ignore::UserWarning")  # torch calls some of these layouts prototypes
@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.eye(2).to_sparse(),
        lambda: torch.eye(2).to_sparse_csr(),
        lambda: torch.nested.nested_tensor([torch.ones(1), torch.ones(2)]),
        lambda: TwoTensor(torch.ones(2), torch.ones(2)),
        made_for_inference,
        lambda: Unreadable(x=1),
    ],
)
def test_a_batch_that_cannot_be_read_has_no_digest(make: Callable[[], Any]) -> None:
    batch = {"x": make()}
    assert bool(Sample(batch).digest) == (make is made_for_inference)
