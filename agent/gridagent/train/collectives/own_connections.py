"""Find libraries that connect the ranks by themselves. A spare cannot join such connections."""

import sys
from collections.abc import Iterable

from gridagent.train.state.engine import Engine
from gridagent.train.state.instances import instances

_VLLM_CHANNEL = ("vllm.distributed.device_communicators.pynccl", "PyNcclCommunicator")
_noted: list[str] = []


def note(name: str) -> None:
    """Record that the script has used something that stays connected to the job's present members."""
    if name not in _noted:
        _noted.append(name)


def library_in_use(engines: Iterable[Engine]) -> str:
    """Return the name of such a library, or ""."""
    if name := next((engine.connected_by for engine in engines if engine.connected_by), ""):
        return name
    if _noted:
        return _noted[0]
    if _talks_to_vllm():
        return "vLLM"
    return "DeepEP" if _has_deep_ep_buffer() else ""


def _talks_to_vllm() -> bool:
    """A second process for this rank would send its own weights to the job's server.

    TRL imports its client in any case, and many programs have a copy of that module.
    """
    clients = [(name, "VLLMClient") for name in list(sys.modules) if name.endswith("vllm_client")]
    return any(instances(*kind) for kind in (*clients, _VLLM_CHANNEL))


def _has_deep_ep_buffer() -> bool:
    """Megatron imports DeepEP wherever it is installed, so only a buffer shows that it is used."""
    if (module := sys.modules.get("deep_ep")) is None:
        return False
    names = [
        name for name, kind in vars(module).items() if name.endswith("Buffer") and isinstance(kind, type)
    ]
    return any(instances("deep_ep", name) for name in names)
