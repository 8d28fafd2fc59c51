"""Serve the backends that a script names ("gloo", "nccl", a pair of them, none) with forwarding groups.

torch prefers its built-in backends to registered ones, and scripts import `init_process_group` by name. So
the hook is on `_new_process_group_helper`, through which torch makes every group. Afterwards torch's tables
are given the name that the script asked for, because libraries branch on `get_backend()`.
"""

import contextlib
import functools
import inspect
import operator
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from gridagent.train.collectives import nccl, no_compile, symmetric_memory
from gridagent.train.collectives.group import BackendRequest, ForwardingGroup, GroupError, GroupRegistry
from gridagent.train.collectives.inner import default_cuda_backend
from gridagent.train.collectives.roll_call import RollCall

_BACKEND_NAME = "grid"
#: Private names below `torch`. They are checked before anything is hooked, so that a refusal changes nothing.
_NEEDED = (
    "_C._distributed_c10d._create_work_from_future",
    "_C._distributed_c10d._register_work",
    "distributed.ProcessGroupGloo._Options",
    "distributed.distributed_c10d._get_default_group",
    "distributed.distributed_c10d._get_default_store",
    "distributed.distributed_c10d._get_default_timeout",
    "distributed.distributed_c10d._new_process_group_helper",
    "distributed.distributed_c10d._object_to_tensor",
    "distributed.distributed_c10d._tensor_to_object",
    "distributed.distributed_c10d._world",
)
_taken_over = False


def take_over() -> None:
    """Make every later gloo or nccl process group of this process a forwarding group. Idempotent."""
    global _taken_over
    _taken_over = True


def register(registry: GroupRegistry) -> None:
    """Register the backend "grid" and hook torch's group factory.

    Raises:
        GroupError: this torch has no gloo, or lacks a name without which no group works.
    """
    if not dist.is_gloo_available():
        raise GroupError(f"torch {torch.__version__} was built without gloo, which gridagent needs")
    for path in _NEEDED:
        try:
            operator.attrgetter(path)(torch)
        except AttributeError as error:
            raise GroupError(f"torch {torch.__version__} has no {path}, which gridagent needs") from error
    no_compile.install()
    symmetric_memory.install(registry)
    devices = ["cpu", *dist.Backend.backend_capability["nccl"]]
    dist.Backend.register_backend(_BACKEND_NAME, registry.create, extended_api=True, devices=devices)
    default_timeout = c10d._get_default_timeout  # NCCL's is shorter than gloo's
    c10d._get_default_timeout = lambda backend: default_timeout(
        dist.Backend(default_cuda_backend()) if backend == _BACKEND_NAME else backend
    )
    c10d._new_process_group_helper = _hooked(inspect.unwrap(c10d._new_process_group_helper), registry)
    if attach := getattr(c10d, "_maybe_attach_flight_recorder", None):
        vars(c10d)["_maybe_attach_flight_recorder"] = _unless_forwarding(inspect.unwrap(attach))


def _unless_forwarding(attach: Callable[..., None]) -> Callable[..., None]:
    """Keep the flight recorder (torch 2.15 on) off forwarding groups, in which it would find no backend.

    It cannot go on the inner group either: it keeps that alive, and no other thread may take it off.
    """

    @functools.wraps(attach)
    def attach_to_torchs_own(group: Any, *args: Any, **kwargs: Any) -> None:
        if not isinstance(group, ForwardingGroup):
            attach(group, *args, **kwargs)

    return attach_to_torchs_own


def _hooked(make: Callable[..., Any], registry: GroupRegistry) -> Callable[..., Any]:
    signature = inspect.signature(make)

    @functools.wraps(make)
    def make_group(*args: Any, **kwargs: Any) -> Any:
        call = signature.bind(*args, **kwargs)
        named = _served_as(str(call.arguments["backend"]))
        if call.arguments.get("enable_reconfigure"):  # the script changes this group's members by itself
            named = ""
        if registry.fake_group_factory is None:  # a spare has no peers yet
            _call_the_roll(call.arguments, named)
        if not named:
            with _no_splitting():
                return make(*args, **kwargs)
        config = c10d.BackendConfig(dist.Backend(named))
        cuda = "nccl" if _names_nccl(named) else "gloo"
        is_subgroup = bool(call.arguments["global_ranks_in_group"])
        request = BackendRequest(
            cuda,
            call.arguments.get("backend_options"),
            call.arguments.get("device_id"),
            gloo_on_demand=is_subgroup and "gloo" not in config.get_device_backend_map().values(),
        )
        call.arguments.update(backend=_BACKEND_NAME, backend_options=request)
        with _no_splitting():
            group, store = make(*call.args, **call.kwargs)
        # Otherwise this rank is not a member, or torch has found an older group by its tag.
        if isinstance(group, ForwardingGroup) and c10d._world.pg_map[group][0] == _BACKEND_NAME:
            c10d._world.pg_map[group] = (named, store)
            c10d._world.pg_backend_config[group] = str(config)
        return group, store

    return make_group


@contextlib.contextmanager
def _no_splitting() -> Iterator[None]:
    """Hide the world's device, for which torch would have non-members wait in a split of its communicator."""
    world: Any = dist.group.WORLD
    if not isinstance(world, ForwardingGroup):
        yield
        return
    bound = world.bound_device_id
    world.bound_device_id = None
    try:
        yield
    finally:
        world.bound_device_id = bound


def _call_the_roll(arguments: dict[str, Any], served_as: str) -> None:
    """Raise `GroupError` if this rank would make a forwarding group with NCCL and another member not."""
    if arguments["group_rank"] is None or not _names_nccl(served_as or str(arguments["backend"])):
        return
    if dist.is_initialized() and _names_nccl(dist.get_backend()):  # all ranks have been asked
        return
    ranks = list(arguments["global_ranks_in_group"] or range(arguments["group_size"]))
    store = dist.PrefixStore(f"gridagent/roll-call/{arguments['group_name']}", arguments["store"])
    roll_call = RollCall(store, ranks, ranks[arguments["group_rank"]])
    if served_as:
        roll_call.wait_for_all(arguments["timeout"].total_seconds())
    else:
        roll_call.answer_plain()


def _names_nccl(backend: str) -> bool:
    return "nccl" in c10d.BackendConfig(dist.Backend(backend)).get_device_backend_map().values()


def _served_as(backend: str) -> str:
    """Return the name that a forwarding group reports for this backend; "" if torch makes the group."""
    backends = set(c10d.BackendConfig(dist.Backend(backend)).get_device_backend_map().values())
    if backends == {_BACKEND_NAME}:
        return default_cuda_backend()
    # A subgroup inherits the reported name of the default group, which never is "grid".
    if not (_taken_over or isinstance(dist.group.WORLD, ForwardingGroup)):
        return ""
    # Without nccl, torch's own error is the right answer: scripts catch it and fall back to gloo.
    usable = {"gloo", "nccl"} if nccl.is_usable() else {"gloo"}
    return backend if backends <= usable else ""
