"""A new process calls the hooks that start a run and an epoch, so that callbacks open their files.

The rank's state already contains what those hooks did to the model, so that part is undone.
"""

import contextlib
from collections.abc import Iterator

import torch
from torch import nn

from gridagent.train.rank.inventory import RankState, local
from gridagent.train.rank.small_state import SmallState
from gridagent.train.state.fingerprint import checksum_of_all
from gridagent.train.state.rng import Rng
from gridagent.train.variables.variables import is_same

#: Registered with the session. Copying the parameters takes time and memory, so it is done only if needed.
OBSERVED = {"change_parameters": False}
_SAMPLED = 256


@contextlib.contextmanager
def observing(model: nn.Module | None) -> Iterator[None]:
    """Note whether the block changes a parameter."""
    before = _marks(model)
    yield
    OBSERVED["change_parameters"] |= before is None or _marks(model) != before


@contextlib.contextmanager
def undone(state: RankState) -> Iterator[None]:
    """Restore the rank's state after the block, except for the optimizers' moments."""
    rng, before = Rng.read(state.generators), SmallState(state)
    modules = state.modules.values() if OBSERVED["change_parameters"] else ()
    copies = [(local(p), local(p).to("cpu", copy=True)) for module in modules for p in module.parameters()]
    try:
        yield
    finally:
        for parameter, copy in copies:
            parameter.copy_(copy)
        # Loading again also fills what the hooks have made, and what could not be made without them.
        variables = state.variables
        after = variables.capture()
        is_changed = bool(variables.missed) or not is_same(before.variables, after)
        variables.note_overwritten(before.variables, after)
        before.restore(variables=is_changed and not variables.load_again)
        if is_changed and variables.load_again:
            variables.load_again()
        rng.put_back()


def _marks(model: nn.Module | None) -> tuple[list[int], str] | None:
    """Return the parameters' versions, and a checksum of their first elements for writes through `.data`.

    None if they cannot be read. That must not stop the script.
    """
    try:
        parameters = [p for p in (model.parameters() if model is not None else ()) if _is_readable(p)]
        samples = (local(parameter).reshape(-1)[:_SAMPLED] for parameter in parameters)
        return [parameter._version for parameter in parameters], checksum_of_all(samples)
    except Exception:
        return None


def _is_readable(parameter: nn.Parameter) -> bool:
    plain = type(getattr(parameter, "_local_tensor", parameter)) in (nn.Parameter, torch.Tensor)
    return plain and not parameter.is_meta and parameter.layout == torch.strided
