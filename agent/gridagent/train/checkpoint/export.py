"""Write a checkpoint as a plain DCP folder, or its model as safetensors, without the training script.

Whole tensors are assembled in a mapped temporary file, so that a checkpoint may be larger than memory and
each chunk is fetched once.
"""

import math
import mmap
import os
import tempfile
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Protocol

import msgspec
import torch
import torch.distributed.checkpoint as dcp
from msgspec.structs import replace
from torch import Tensor

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.export_files import Written, write_module
from gridagent.train.checkpoint.pretrained import Model
from gridagent.train.checkpoint.reader import ChunkReader, key_of
from gridagent.train.checkpoint.shards import LocalShard, dtype_of, global_shape, plain_name
from gridagent.train.rank.inventory import FILE_ENDS, FINGERPRINT, VARIABLES
from gridagent.train.state.packing import memory_of, unpack_on_host
from gridagent.train.state.tensors import PART_MARK
from gridagent.wire import Item, Manifest

_ALIGN_BYTES = 64
_OLD = "the checkpoint has no record of names"


class Source(Protocol):
    """A checkpoint whose keys were released: its manifests by rank, and its decrypted chunks."""

    manifests: list[Manifest]

    def chunk(self, rank: int, index: int) -> bytes: ...


class _Differs(Exception):
    """Ranks have different values under one name."""


def write(source: Source, folder: Path, form: str, module: str = "", models: bytes = b"") -> Written:
    """Write "dcp" or "safetensors" into a folder. Raises `CheckpointError` or `OSError`.

    `models`: what the checkpoint has recorded of them, if anything.
    """
    reader, notes = ChunkReader(source.manifests, source.chunk), set[str]()
    manifests = list(reader.manifests.values())
    prefix = f"{_model_name(manifests, module)}/" if form == "safetensors" else ""
    tensors = _assemble(reader, folder, prefix)
    ranks = [_Rank(manifest, tensors, notes) for manifest in manifests]
    written = Written()
    if name := prefix[:-1]:
        inner = [one for one in msgspec.json.decode(models or b"[]", type=list[Model]) if one.module == name]
        written = write_module(_module_tensors(ranks, name, notes), inner, folder)
    else:
        state = _state_dict(ranks, source.manifests[0].shard.step, notes)
        try:
            writer = dcp.FileSystemWriter(folder, per_thread_copy_ahead=0)  # never through a GPU's stream
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "torch.distributed is disabled")  # on purpose
                dcp.save(state, storage_writer=writer, no_dist=True)
        except dcp.CheckpointException as error:
            raise CheckpointError(str(error.failures[0][0])) from error
    first = source.manifests[0].shard
    notes.update(written.notes, () if first.is_final else first.caveats)  # they are about continuing
    return Written(sorted(notes), written.hints)


def _content(item: Item) -> tuple[Any, ...]:
    """Return what is equal for the items of two ranks if they stand for the same tensor."""
    return (item.name,) if item.whole is not None else (item.name, item.dtype, item.digest, *item.shape)


def _assemble(reader: ChunkReader, folder: Path, prefix: str) -> dict[Any, Tensor]:
    """Read the whole tensors whose names begin with `prefix`, and return them by `_content`."""
    wanted, end = {}, 0
    for rank, manifest in reader.manifests.items():
        for item in manifest.items:
            if item.name.startswith(prefix) and _content(item) not in wanted:
                whole = replace(item, shape=list(global_shape(item)), offset=[])
                wanted[_content(item)] = key_of(item, rank), whole, end
                end += -(-math.prod(whole.shape) * dtype_of(item).itemsize // _ALIGN_BYTES) * _ALIGN_BYTES
    with tempfile.TemporaryFile(dir=folder) as file:
        os.posix_fallocate(file.fileno(), 0, end + 1)  # a full disk is an error here, and a signal later
        memory = mmap.mmap(file.fileno(), 0)

    def view(item: Item, at: int) -> Tensor:
        if not (count := math.prod(item.shape)):
            return torch.empty(item.shape, dtype=dtype_of(item))
        return torch.frombuffer(memory, dtype=dtype_of(item), count=count, offset=at).view(item.shape)

    pieces = {key: LocalShard(item, view(item, at)) for key, item, at in wanted.values()}
    reader.load(pieces)
    return {content: pieces[key].tensor for content, (key, _, _) in wanted.items()}


def _modules(manifest: Manifest) -> list[str]:
    names = {item.name for item in manifest.items}
    owners = (name.removesuffix("#attributes") for name in names if name.endswith("#attributes"))
    return sorted(name for name in owners if f"{name}#scalars" not in names)


def _model_name(manifests: Sequence[Manifest], wanted: str) -> str:
    names = sorted({name for manifest in manifests for name in _modules(manifest)})
    if (name := wanted or (names[0] if len(names) == 1 else "model")) not in names:
        raise CheckpointError(f"it has no module {name!a}: pass --module with one of: {', '.join(names)}")
    return name


class _Rank:
    """One rank's objects as state dicts. A tensor that ranks have in common is the same object in all."""

    def __init__(self, manifest: Manifest, tensors: dict[Any, Tensor], notes: set[str]) -> None:
        self._items, self._tensors, self._notes = {i.name: i for i in manifest.items}, tensors, notes
        if part := next((name for name in self._items if PART_MARK in name), ""):
            raise CheckpointError(f"{part} is a part of a tensor subclass, which cannot be exported")
        self.modules = _modules(manifest)
        self.optimizers = [n.removesuffix("#scalars") for n in self._items if n.endswith("#scalars")]

    def module(self, name: str, category: str) -> dict[str, Any]:
        """Return a module's "parameters" or "buffers"."""
        found = {}
        for item in self._items.values():
            path = item.name.removeprefix(f"{name}/")
            if item.category != category or path == item.name or "#extra#" in path:
                continue
            keys = item.keys
            if keys is None:
                keys = [plain_name(path.replace("#extra", "._extra_state"))]
                if item.dtype != "packed":
                    self._notes.add(f"{_OLD}: tied weights have one name, and all buffers are included")
            found.update(dict.fromkeys(keys, self._value(item.name)))
        return found

    def optimizer(self, name: str) -> dict[str, Any]:
        """Return an optimizer's state as DCP's `get_state_dict` does: by the names of the parameters."""

        def filled(values: dict[str, Any], owner: object) -> dict[str, Any]:
            paths = {key: f"{name}/{owner}/{key}" for key in values}
            return values | {key: self._value(path) for key, path in paths.items() if path in self._items}

        scalars, groups = self._value(f"{name}#scalars"), self._items[f"{name}#scalars"].groups
        if not groups:
            self._notes.add(f"{_OLD}: the state of {name} is numbered, and its groups list no parameters")
        names = dict(enumerate(key for group in groups for key in group))
        state = {names.get(i, str(i)): filled(values, i) for i, values in scalars["state"].items()}
        settings = [
            filled(group, f"group{i}") | ({"params": groups[i]} if groups else {})
            for i, group in enumerate(scalars["groups"])
        ]
        return {
            "state": state | scalars["shared"],
            "param_groups": settings,
            **self._value(f"{name}#further"),
        }

    def values(self, category: str) -> dict[str, Any]:
        """Return the "rng" or "other" objects, without the tensors that are parts of them."""
        return {
            name: self._value(name)
            for name, item in self._items.items()
            if item.category == category and (item.dtype == "packed" or "#" not in name)
        }

    def _value(self, name: str) -> Any:
        tensor = self._tensors[_content(self._items[name])]
        if self._items[name].dtype != "packed":
            return tensor
        inner: list[Tensor] = []
        while (part := f"{name}#{len(inner)}") in self._items:
            inner.append(self._value(part))
        return unpack_on_host(bytes(memory_of(tensor)), inner)


def _same(one: Any, other: Any) -> bool:
    if one is other or isinstance(one, Tensor) or type(one) is not type(other):
        return one is other
    if isinstance(one, dict):
        return _same(list(one.items()), list(other.items()))
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(_same, one, other))
    return bool(one.tobytes() == other.tobytes()) if hasattr(one, "tobytes") else repr(one) == repr(other)


def _union(parts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for part in parts:
        for key, value in part.items():
            if not _same(found.setdefault(key, value), value):
                raise _Differs(key)
    return found


def _whole_module(ranks: Sequence[_Rank], name: str, notes: set[str]) -> dict[str, Any]:
    found = _union([rank.module(name, "parameters") for rank in ranks])
    for rank in ranks:
        for key, value in rank.module(name, "buffers").items():
            if not _same(found.setdefault(key, value), value):
                notes.add(f"the buffers of {name} differ between ranks: these are the first rank's")
    return found


def _whole_optimizer(parts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Join the ranks' states. With ZeRO or a pipeline, each has other parameters."""
    found = _union([{**part, "state": None, "param_groups": len(part["param_groups"])} for part in parts])
    groups = [
        _union([{**group, "params": None} for group in same])
        | {"params": list(dict.fromkeys(key for group in same for key in group.get("params", [])))}
        for same in zip(*(part["param_groups"] for part in parts), strict=True)
    ]
    return found | {"state": _union([part["state"] for part in parts]), "param_groups": groups}


def _state_dict(ranks: Sequence[_Rank], step: int, notes: set[str]) -> dict[str, Any]:
    """Return each object under its registered name or, if ranks differ in it, under gridctl.ranks.RANK."""
    objects = [
        {name: rank.module(name, "parameters") | rank.module(name, "buffers") for name in rank.modules}
        | {name: rank.optimizer(name) for name in rank.optimizers}
        | rank.values("other")
        for rank in ranks
    ]
    own = {str(number): rank.values("rng") for number, rank in enumerate(ranks)}
    for found, private in zip(objects, own.values(), strict=True):  # no state_dict has these
        private.update({name: found.pop(name) for name in list(found) if name.endswith("#attributes")})
        found.pop(FINGERPRINT, None)
        found.pop(FILE_ENDS, None)
        found.pop(VARIABLES, None)  # only a running script can take them
    state: dict[str, Any] = {}
    for name in dict.fromkeys(name for found in objects for name in found):
        parts = {number: found[name] for number, found in enumerate(objects) if name in found}
        try:
            if name in ranks[min(parts)].modules:
                state[name] = _whole_module(ranks, name, notes)
            elif name in ranks[min(parts)].optimizers:
                state[name] = _whole_optimizer(list(parts.values()))
            else:
                state |= _union([{name: part} for part in parts.values()])
        except _Differs:
            notes.add(f"{name} differs between ranks: each rank's is under gridctl.ranks.RANK.{name}")
            for number, part in parts.items():
                own[str(number)][name] = part
    return state | {"gridctl": {**state.get("gridctl", {}), "step": step, "ranks": own}}


def _module_tensors(ranks: Sequence[_Rank], name: str, notes: set[str]) -> dict[str, Tensor]:
    try:
        module = _whole_module(ranks, name, notes)
    except _Differs as error:
        text = f"{name}.{error} differs between ranks, and how its parts fit together is unknown"
        raise CheckpointError(f"{text}: --format dcp exports each rank's part") from None
    others = [key for key, value in module.items() if not isinstance(value, Tensor)]
    notes.update(f"{key} is not a tensor and was left out: --format dcp has it" for key in others)
    return {key: value for key, value in module.items() if isinstance(value, Tensor)}
