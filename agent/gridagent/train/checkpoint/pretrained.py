"""Record with a checkpoint what an export must know of the models of transformers and PEFT in its modules.

Only attributes are read: those libraries' own ways to save may run collectives, or ask the Hub.
"""

import functools
import json
import sys
from collections.abc import Iterator
from typing import Any

import msgspec
from torch import nn

from gridagent.train.checkpoint.shards import plain_name, state_keys
from gridagent.train.rank.inventory import RankState
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed


class Model(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A model of transformers, with or without PEFT's adapters."""

    module: str  #: the name of the registered module that has it
    path: str  #: within that; "": it is the module itself
    is_trained: bool
    config: dict[str, Any] | None = None  #: None: the base of the adapters is no model of transformers
    generation_config: dict[str, Any] | None = None
    adapters: dict[str, dict[str, Any]] = {}  #: their configurations, the active one first
    base_path: str = ""  #: of the adapters' base, within the model
    trained: list[str] = []  #: the keys that training has changed, of a model with adapters
    has_own_base: bool = False  #: the base may differ in more than those from what it was loaded from


def record_models(state: RankState, earlier_runs: int) -> bytes:
    """Return the list of `Model` as JSON; nothing if it is empty. Raises what those libraries raise."""
    found = [
        _describe(state, name, path, model, earlier_runs)
        for name, module in state.modules.items()
        for path, model in _outermost(module, "")
    ]
    return msgspec.json.encode(found) if found else b""


def _is_a(module: Any, package: str, name: str) -> bool:
    return isinstance(module, getattr(sys.modules.get(package), name, ()))


def _is_pretrained(module: Any) -> bool:
    return _is_a(module, "transformers.modeling_utils", "PreTrainedModel")


def _is_peft(module: Any) -> bool:
    return _is_a(module, "peft.peft_model", "PeftModel")


def _outermost(module: nn.Module, path: str) -> Iterator[tuple[str, Any]]:
    module = unwrap(module)
    if _is_pretrained(module) or _is_peft(module):
        yield plain_name(path), module
        return
    for name, child in module.named_children():
        yield from _outermost(child, f"{path}.{name}")


def _describe(state: RankState, name: str, path: str, model: Any, earlier_runs: int) -> Model:
    base = model.get_base_model() if _is_peft(model) else model
    found = Model(module=name, path=path, is_trained=any(p.requires_grad for p in model.parameters()))
    if _is_pretrained(base):
        generation = getattr(base, "generation_config", None) if base.can_generate() else None
        found = msgspec.structs.replace(
            found,
            config=_config_of(base),
            generation_config=generation and json.loads(generation.to_json_string()),
        )
    if not (_is_peft(model) or getattr(model, "_hf_peft_config_loaded", False)):
        return found
    source = getattr(base, "name_or_path", "") if _is_pretrained(base) else ""
    active = model.active_adapter if _is_peft(model) else model.active_adapters()[0]
    names = sorted(model.peft_config, key=lambda adapter: adapter != active)
    is_same = bool(source) and not earlier_runs and _words_in(source) == _words_of(base.config)
    return msgspec.structs.replace(
        found,
        adapters={one: _adapter_config(model.peft_config[one], base, source) for one in names},
        base_path=plain_name(next(at for at, child in model.named_modules() if child is base)),
        trained=_trained_keys(state, model),
        has_own_base=not is_same,
    )


def _config_of(model: Any) -> dict[str, Any]:
    config: dict[str, Any] = json.loads(model.config.to_json_string())
    # FSDP2 gives the model a subclass of its own.
    kind = next(one for one in type(model).__mro__ if not one.__module__.startswith("torch."))
    return config | {"architectures": [kind.__name__], "dtype": str(model.dtype).removeprefix("torch.")}


def _words_of(config: Any) -> int | None:
    return getattr(config.get_text_config(), "vocab_size", None)


@functools.cache
def _words_in(source: str) -> int | None:
    """Return the size of the vocabulary before the script may have resized it; -1 if that is unknown."""
    try:
        auto = sys.modules["transformers"].AutoConfig
        return _words_of(auto.from_pretrained(source, local_files_only=True, trust_remote_code=False))
    except Exception:  # it has gone, or needs code of its own
        return -1


def _adapter_config(config: Any, base: Any, source: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(json.dumps(config.to_dict(), default=sorted))  # it has sets
    found["base_model_name_or_path"] = found.get("base_model_name_or_path") or source or None
    if not found.get("task_type"):
        origin = {"base_model_class": type(base).__name__, "parent_library": type(base).__module__}
        found["auto_mapping"] = origin
    return found | {"inference_mode": True}


def _trained_keys(state: RankState, model: nn.Module) -> list[str]:
    """A parameter that is frozen by now has been trained if an optimizer has state for it."""
    changed = {id(p) for p in model.parameters() if p.requires_grad}
    for optimizer in state.optimizers.values():
        changed.update(id(p) for p in indexed(optimizer) if optimizer.state.get(p))
    for child in model.modules():
        if getattr(child, "track_running_stats", False):
            changed.update(map(id, child.buffers(recurse=False)))
    return [key for key, tensor in state_keys(model, "") if id(tensor) in changed]
