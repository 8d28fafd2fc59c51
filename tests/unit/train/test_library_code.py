"""A variable may name a function of a library, and must still do so after it has moved twice."""

from torch.optim.swa_utils import SWALR

from gridagent.train.variables.values import find_code


def test_a_static_method_comes_back_as_the_function_that_was_sent() -> None:
    assert find_code("torch.optim.swa_utils:SWALR._cosine_anneal", {}) is SWALR._cosine_anneal
