"""The settings of torch that a script may change as it trains, such as the precision of a last phase."""

from collections.abc import Callable, Mapping
from typing import Any

import torch

from gridagent.train.variables.scopes import Scope

_CUDNN: Any = torch.backends.cudnn
#: Name -> what reads it, and what sets it.
_SETTINGS: dict[str, tuple[Callable[[], Any], Callable[[Any], None]]] = {
    "default_dtype": (torch.get_default_dtype, torch.set_default_dtype),
    "matmul_precision": (torch._C._get_float32_matmul_precision, torch.set_float32_matmul_precision),
    "cudnn_tf32": (torch._C._get_cudnn_allow_tf32, lambda value: setattr(_CUDNN, "allow_tf32", value)),
    "deterministic": (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
}


class TorchSettings(Scope):
    """Has only those that differ from the start-up's, which a plan compares between the processes."""

    def __init__(self) -> None:
        self._first = _read()
        self._last: dict[str, Any] = {}

    def read(self) -> dict[str, Any]:
        now = _read()
        if not self._last and now == self._first:
            return {}
        changed = {
            name: now[name] for name in now if name in self._last or now[name] != self._first.get(name)
        }
        if changed != self._last:  # changes are found by identity
            self._last = changed
        return dict(self._last)

    def write(self, values: Mapping[str, Any]) -> None:
        for name in values.keys() & _SETTINGS.keys():
            _SETTINGS[name][1](values[name])


def _read() -> dict[str, Any]:
    found = {}
    for name, (read, _) in _SETTINGS.items():
        try:
            found[name] = read()
        except RuntimeError:  # torch refuses once a script has used `fp32_precision`
            continue
    return found
