"""Record and replay torch's object collectives, each as a whole (see startup.py).

Replaying their tensors would not do: the source of a broadcast never reads its objects back, and recorded
sizes must not meet made-up contents. The objects are serialised by torch, as they were on their way here.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from gridagent.train.collectives.group import ForwardingGroup
from gridagent.train.collectives.startup import ProcessPhase, Result, Site, StartupRecording, site_of
from gridagent.train.state.packing import memory_of

#: Function -> the argument that it fills.
_OUTPUTS = {
    "all_gather_object": "object_list",
    "broadcast_object_list": "object_list",
    "gather_object": "object_gather_list",
    "recv_object_list": "object_list",
    "scatter_object_list": "scatter_object_output_list",
}


def install() -> None:
    """Hook the object collectives, also for modules that have imported them by name. Call it once."""
    for name, output in _OUTPUTS.items():
        public = getattr(c10d, name)
        inner = getattr(public, "__wrapped__", None)
        # Each is a logging decorator around the real function, which can be exchanged in its closure.
        if cells := [cell for cell in public.__closure__ or () if cell.cell_contents is inner]:
            cells[0].cell_contents = _hooked(cells[0].cell_contents, output)
        else:
            for module in (c10d, dist):
                setattr(module, name, _hooked(public, output))


def _hooked(function: Callable[..., Any], output: str) -> Callable[..., Any]:
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = signature.bind(*args, **kwargs).arguments
        group, objects = arguments.get("group") or dist.group.WORLD, arguments.get(output)
        if not isinstance(group, ForwardingGroup) or not objects:
            return function(*args, **kwargs)
        if getattr(tape := group.registry.tape, "is_playing", False):
            try:
                return function(*args, **kwargs)
            except Exception:
                # If shadow steps have ended within the call, its tensors do not fit together: make it anew.
                if tape.is_playing:
                    raise
        # torch 2.14 can restrict what is unpickled; a replay must not be laxer than the call.
        codec = {"group": group, **({"weights_only": True} if arguments.get("weights_only") else {})}
        recording, site = group.registry.recording, site_of(group, function.__name__)
        if group.registry.fake_group_factory is None:
            value = function(*args, **kwargs)
            if site is not None and recording.enabled:
                store = recording.reserve(site)
                if store is None or not store(Result(_serialised(objects, codec))):
                    recording.miss(site, [])
            return value
        value, answered = arguments.get("src"), False
        with contextlib.suppress(EOFError):  # the fake group has sent zero bytes: the list stays as it is
            value, answered = function(*args, **kwargs), True
        if site is not None:
            _replay(recording, site, objects, codec, answered=answered)
        return value

    return call


def _serialised(objects: list[Any], codec: dict[str, Any]) -> list[bytes]:
    try:
        return [bytes(memory_of(c10d._object_to_tensor(item, "cpu", **codec)[0])) for item in objects]
    except Exception:  # from an object's own code: recording must not disturb the live rank
        return []


def _replay(
    recording: StartupRecording, site: Site, objects: list[Any], codec: dict[str, Any], *, answered: bool
) -> None:
    if answered and recording.phase is ProcessPhase.TRAINING:
        return
    result = recording.replay(site, repeat=not answered)
    if result is None or len(result.parts) != len(objects):
        recording.miss(site, [])
    elif result.parts != _serialised(objects, codec):  # else the script keeps its own objects
        objects[:] = [
            c10d._tensor_to_object(torch.frombuffer(bytearray(data), dtype=torch.uint8), len(data), **codec)
            for data in result.parts
        ]
