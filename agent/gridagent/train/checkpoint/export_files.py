"""Write a module's tensors as safetensors, laid out so that transformers or PEFT loads the models in it."""

import json
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.pretrained import Model

_WEIGHTS = "model.safetensors"
#: Of a model within a larger module, whose own keys are in `_WEIGHTS`. Its config.json names this file.
_INNER_WEIGHTS = "pretrained.safetensors"
_BASE = "base"
#: What the keys of an adapter's file begin with.
_PEFT_PREFIX = "base_model.model."
#: The methods whose file holds the adapter's own tensors. Others compute what they save.
_PLAIN_METHODS = frozenset(("LORA", "IA3", "LOHA", "LOKR", "OFT", "VERA", "FOURIERFT", "HRA"))
_PROMPT_METHODS = frozenset(("PROMPT_TUNING", "PREFIX_TUNING"))
#: Where PEFT keeps a layer that it has wrapped.
_WRAPPED = re.compile(r"\.(base_layer|original_module|token_adapter)(?=\.)")

Tensors = dict[str, Tensor]


@dataclass
class Written:
    """What there is to say of an export. In a hint, FOLDER stands for its folder."""

    notes: list[str] = field(default_factory=list)
    hints: list[str] = field(default_factory=list)  #: how to load it


def write_module(tensors: Tensors, models: list[Model], folder: Path) -> Written:
    """Write a module, which has these models in it. Raises `CheckpointError` or `OSError`."""
    written = Written()
    trained = [model for model in models if model.is_trained] or models
    is_whole = False
    for model in trained:
        own = _below(tensors, model.path)
        is_all = len(own) == len(tensors)
        place = "" if len(trained) == 1 else model.path
        if why := _why_not_loadable(model, own):
            written.notes.append(f"`from_pretrained` cannot load {model.path or model.module}: {why}")
        elif model.adapters:
            _write_adapters(model, own, folder, place, written)
            is_whole = is_all
        else:
            is_whole = not model.path
            _write_pretrained(model, own, folder / place, _WEIGHTS if place or is_whole else _INNER_WEIGHTS)
            written.hints.append(f"load it with {_class_of(model)}.from_pretrained({_quoted(place)})")
    if not is_whole:
        _save(tensors, folder / _WEIGHTS)
        loaded = f"safetensors.torch.load_file({_quoted(_WEIGHTS)})"
        written.hints.append(f"load the whole module with module.load_state_dict({loaded})")
    return written


def _below(tensors: Tensors, path: str) -> Tensors:
    prefix = f"{path}." if path else ""
    return {key.removeprefix(prefix): value for key, value in tensors.items() if key.startswith(prefix)}


def _quoted(*names: str) -> str:
    return '"' + "/".join(filter(None, ("FOLDER", *names))) + '"'


def _class_of(model: Model) -> str:
    return str(model.config["architectures"][0]) if model.config else ""


def _why_not_loadable(model: Model, tensors: Tensors) -> str:
    for config in model.adapters.values():
        method = config["peft_type"]
        if method not in _PLAIN_METHODS | _PROMPT_METHODS or config.get("prefix_projection"):
            return f"only PEFT itself can compute the file of this {method} adapter"
    return "" if model.adapters else _why_differs(model, tensors)


def _why_differs(model: Model, tensors: Tensors) -> str:
    """Return how the tensors differ from the model that the configuration builds, where that can be told."""
    if model.config is None:
        return "it is no model of transformers"
    if model.config.get("quantization_config"):
        return "it is quantised"
    if not (shapes := _shapes_of(model)):
        return ""
    found = {key: tensor.shape for key, tensor in tensors.items()}
    differing = sorted(key for key in shapes.keys() | found.keys() if shapes.get(key) != found.get(key))
    return f"the script has changed its layers, such as {differing[0]}" if differing else ""


def _shapes_of(model: Model) -> dict[str, torch.Size]:
    try:
        import transformers

        kind = getattr(transformers, _class_of(model))
        with torch.device("meta"):
            built = kind(kind.config_class.from_dict(json.loads(json.dumps(model.config))))
        return {key: value.shape for key, value in built.state_dict().items() if isinstance(value, Tensor)}
    except Exception:  # transformers is missing here, or the class is the script's own
        return {}


def _write_pretrained(model: Model, tensors: Tensors, folder: Path, name: str) -> None:
    _save(tensors, folder / name)
    named = {} if name == _WEIGHTS else {"transformers_weights": name}
    _save_json({**(model.config or {}), **named}, folder / "config.json")
    if model.generation_config:
        _save_json(model.generation_config, folder / "generation_config.json")


# ------------------------------------------------------------------------------------------------ adapters


def _write_adapters(model: Model, tensors: Tensors, folder: Path, place: str, written: Written) -> None:
    owners = {key: _owner(key, model) for key in tensors}
    shared = {key: value for key, value in tensors.items() if not owners[key]}
    base = _below(shared, model.base_path)
    inner = f"{model.base_path}." if model.base_path else ""
    also = {key.removeprefix(inner) for key in model.trained if key in shared and key.startswith(inner)}
    # PEFT loads a base's trained parameters with the adapter, unless it has put a prompt in front of it.
    is_prompt = any(config["peft_type"] in _PROMPT_METHODS for config in model.adapters.values())
    carried = {} if is_prompt else {_PEFT_PREFIX + key: base[key] for key in sorted(also)}
    if carried:
        written.notes.append(f"the adapter also holds trained tensors of its base, such as {min(also)}")
    for number, (name, config) in enumerate(model.adapters.items()):
        own = {_adapter_key(key, name, model): tensors[key] for key, one in owners.items() if one == name}
        where = "/".join(filter(None, (place, name if number else "")))
        _save(carried | own, folder / where / "adapter_model.safetensors")
        _save_json(config, folder / where / "adapter_config.json")
        written.hints.append(f"load the adapter with peft.PeftModel.from_pretrained(base, {_quoted(where)})")
    if model.has_own_base or (is_prompt and also):
        plain = {_WRAPPED.sub("", f".{key}")[1:]: value for key, value in base.items()}
        _write_base(model, plain, folder, place, written)
    else:
        source = next(iter(model.adapters.values()))["base_model_name_or_path"]
        written.hints.append(f"its base is the model that the script has made from {source}")


def _write_base(model: Model, tensors: Tensors, folder: Path, place: str, written: Written) -> None:
    if _why_differs(model, tensors):
        _save(tensors, folder / place / _BASE / _WEIGHTS)
        written.hints.append(f"the state_dict of its base is in {_quoted(place, _BASE, _WEIGHTS)}")
    else:
        _write_pretrained(model, tensors, folder / place / _BASE, _WEIGHTS)
        written.hints.append(f"its base is {_class_of(model)}.from_pretrained({_quoted(place, _BASE)})")


def _name_at(parts: list[str], model: Model) -> int | None:
    """Return where a key names an adapter: last, or before a tensor's path within that adapter's module."""
    holders = ("modules_to_save", "prompt_encoder")
    for at, part in enumerate(parts[1:], 1):
        if part in model.adapters and (parts[at - 1] in holders or at >= len(parts) - 2):
            return at
    return None


def _owner(key: str, model: Model) -> str:
    """Return the adapter that a key belongs to; "" for one of the base."""
    at = _name_at(parts := key.split("."), model)
    return "" if at is None else parts[at]


def _adapter_key(key: str, name: str, model: Model) -> str:
    """Return the key under which PEFT saves an adapter's tensor."""
    if key == f"prompt_encoder.{name}.embedding.weight":
        return "prompt_embeddings"
    at = _name_at(parts := key.split("."), model)
    assert at is not None
    before, after = parts[:at], parts[at + 1 :]
    if before[-1] == "modules_to_save":
        before.pop()
    elif before[-1] == "lora_magnitude_vector":
        after = []
    return ("" if model.base_path else _PEFT_PREFIX) + ".".join([*before, *after])


# ------------------------------------------------------------------------------------------------ files


def _save(tensors: Tensors, path: Path) -> None:
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    apart, seen = {}, set()
    for key, value in tensors.items():  # the format has no shared tensors, and a strict load needs every name
        apart[key] = value.clone() if id(value) in seen else value
        seen.add(id(value))
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        save_file(apart, path, {"format": "pt"})
    except (SafetensorError, KeyError) as error:
        raise CheckpointError(f"safetensors cannot write it: {error}") from error
    _sync(path)


def _save_json(content: dict[str, Any], path: Path) -> None:
    path.write_text(json.dumps(content, indent=2, sort_keys=True) + "\n")
    _sync(path)


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
