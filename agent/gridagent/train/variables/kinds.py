"""The kinds of object that can change, and how each is read, made and set without running its own code.

An object has attributes, items, and content. The first two hold values, which the walk follows.
"""

import array
import csv
import ctypes
import dis
import enum
import gc
import inspect
import io
import queue
import random
import sys
import types
from argparse import Namespace
from collections import ChainMap, OrderedDict, UserDict, UserList, abc, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import chain
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from gridagent.train.common import device
from gridagent.train.injected import open_files
from gridagent.train.state.packing import SCALARS, memory_of, pack, unpack
from gridagent.train.state.tensors import is_wrapper, shard_of
from gridagent.train.variables import handles, interpreter, process
from gridagent.train.variables.handle_watch import HandleWatch
from gridagent.train.variables.scopes import LOOP, Scope, Stack, UnreadableLoop, frame_slots

#: How the name of an attribute begins that cannot be set, such as an object's class.
FIXED = "("
#: The attribute of a `DataLoader` that stands for its persistent workers. See `watcher/passes.py`.
WORKERS_STARTED = "_gridagent_workers"
_CONTAINERS: tuple[type, ...] = (dict, list, set, deque)
MAPPINGS = (dict, OrderedDict, defaultdict)
_PLAIN_LIBRARY_CLASSES = (types.SimpleNamespace, Namespace, UserDict, UserList, ChainMap)
_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"training", "_modules", "_parameters", "_buffers"}
#: Set by torch, schedulers and scalers, or moved by `rank/inventory.py`.
_OPTIMIZER_INTERNALS = frozenset(("step", "_opt_called", "grad_scale", "found_inf", "_warned_capturable"))

_CSV_READER = type(csv.reader(()))
#: A larger block of shared memory holds data, or a cache of it.
_NUMBERS_BYTES_MAX = 64 << 10
_BUFFER_BYTES_MAX = 1 << 20

_T = TypeVar("_T")


def _per_class(function: Callable[[type], _T]) -> Callable[[type], _T]:
    return cache(function)


@dataclass
class Registered:
    """What moves in another way, or not at all. The walk refers to it, and does not enter it."""

    names: dict[int, str] = field(default_factory=dict)  #: by id: equal in all processes
    objects: dict[str, Any] = field(default_factory=dict)
    left_alone: dict[int, Any] = field(default_factory=dict)
    owners: set[int] = field(default_factory=set)  #: modules and optimizers whose tensors move otherwise
    skipped: dict[int, Collection[str]] = field(default_factory=dict)  #: attributes, by their owner's id
    moved_memory: dict[int, Tensor] = field(default_factory=dict)  #: by address

    def add(self, name: str, value: Any) -> None:
        if self.names.setdefault(id(value), name) == name:
            self.objects[name] = value


@dataclass
class Surroundings:
    """What a kind needs to know besides the object."""

    stack: Stack = field(default_factory=Stack)
    registered: Registered = field(default_factory=Registered)
    handle_watch: HandleWatch = field(default_factory=HandleWatch)
    #: By a module's id: FSDP swaps the entries of `_parameters` in every step.
    parameters: dict[int, tuple[nn.Module, dict[str, Any]]] = field(default_factory=dict)


def name_of(code: Any) -> str:
    """Return the name by which another process knows a class or a library's function."""
    return f"{code.__module__}:{code.__qualname__}"


class Kind:
    """The base class describes an object with nothing in it."""

    tag = ""
    #: It is the very object that matters, so that another process sets its own instead of making one.
    is_tied = False

    def type_name(self, value: Any) -> str:
        return name_of(type(value))

    def own_name(self, value: Any) -> str:
        """Return a name that does not depend on the way to the object; "" if it has none."""
        return ""

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        return {}

    def items(self, value: Any) -> Any:
        """Return the live container, if it is one."""
        return None

    def content(self, value: Any) -> Any:
        return None

    def views(self, value: Any) -> list[Collection[Any]] | None:
        """Return live views of all its values; None if only reading it shows a change."""
        return None

    def make(self, kind: type, content: Any) -> Any:
        """Return an empty one. Raises `TypeError` if there cannot be any."""
        raise TypeError("this process has no such object, and cannot make one")

    def set_attributes(self, value: Any, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        raise TypeError("it cannot be changed")

    def set_content(self, value: Any, content: Any) -> None:
        """Raises `ValueError` if that is not possible."""


@_per_class
def _slots(kind: type) -> dict[str, Any]:
    found = {
        name: slot
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, slot in vars(base).items()
        if type(slot) is types.MemberDescriptorType and not name.startswith("__")
    }
    return found | (
        {"default_factory": vars(defaultdict)["default_factory"]} if issubclass(kind, defaultdict) else {}
    )


def _dict_of(value: Any) -> dict[str, Any] | None:
    if not type(value).__dictoffset__:
        return None
    found: dict[str, Any] = object.__getattribute__(value, "__dict__")
    return None if found is value else found  # a dict may offer its items as attributes that way


@_per_class
def _is_script_class(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return module is not None and process.is_script(vars(module))


@_per_class
def _base_of(kind: type) -> Any:
    """Return the class that decides what its objects are in memory."""
    return next(base for base in kind.__mro__ if type(vars(base).get("__new__")) is types.BuiltinFunctionType)


class Instance(Kind):
    """An object of a Python class, a container, or both."""

    tag = "object"

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        kind = type(value)
        if kind in _CONTAINERS:
            return {}
        found = dict(_dict_of(value) or ())
        for name, slot in _slots(kind).items():
            try:
                found[name] = slot.__get__(value)
            except AttributeError:  # not set yet
                pass
        for name in around.registered.skipped.get(id(value), ()):
            found.pop(name, None)
        if issubclass(kind, DataLoader) and (WORKERS_STARTED in found or not found.get("persistent_workers")):
            found.pop("_iterator", None)  # torchdata keeps the last one, and never continues it
        if _is_script_class(kind):
            found["(class)"] = kind
        return found

    def items(self, value: Any) -> Any:
        return value if issubclass(type(value), _CONTAINERS) else None

    def content(self, value: Any) -> Any:
        return value.maxlen if issubclass(type(value), deque) else None

    def views(self, value: Any) -> list[Collection[Any]] | None:
        kind, attributes = type(value), _dict_of(value)
        if _slots(kind) or (issubclass(kind, _CONTAINERS) and not _iterates_plainly(kind)):
            return None
        found: list[Collection[Any]] = [] if attributes is None else [attributes.values()]
        if issubclass(kind, OrderedDict):  # the views of `dict` do not show its order
            return [*found, OrderedDict.keys(value), OrderedDict.values(value)]
        if issubclass(kind, dict):
            return [*found, dict.keys(value), dict.values(value)]
        return [*found, value] if issubclass(kind, _CONTAINERS) else found

    def make(self, kind: type, content: Any) -> Any:
        if hasattr(kind, "__del__"):
            raise TypeError("this process has no such object, and its class has a finalizer")
        made = _base_of(kind).__new__(kind)
        if issubclass(kind, deque):
            deque.__init__(made, (), content)
        return made

    def set_attributes(self, value: Any, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        attributes, slots = _dict_of(value), _slots(type(value))
        for name in removed:
            slots[name].__delete__(value) if name in slots else (attributes or {}).pop(name, None)
        for name, item in wanted.items():
            if name in slots:
                slots[name].__set__(value, item)
            elif attributes is not None:
                attributes[name] = item


class Wrapper(Instance):
    """A tensor subclass that keeps its values in other tensors, such as a quantised weight."""

    tag = "tensor subclass"

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        found = super().attributes(value, around)
        return {name: item for name, item in found.items() if isinstance(item, Tensor)}

    def make(self, kind: type, content: Any) -> Any:
        raise TypeError("this process has no such tensor")


def _iterates_plainly(kind: type[Any]) -> bool:
    """A list's own `__iter__` may do anything."""
    if issubclass(kind, dict):
        return kind is OrderedDict or not issubclass(kind, OrderedDict)
    return all(getattr(kind, name) is getattr(_base_of(kind), name) for name in ("__iter__", "__len__"))


def copy_items(container: Any) -> Any:
    """Return a plain dict or list. A lazy subclass's own `items` may import every model of a library."""
    kind = type(container)
    if issubclass(kind, dict):
        return dict(OrderedDict.items(container) if issubclass(kind, OrderedDict) else dict.items(container))
    return list(container_class(kind).__iter__(container))


def count_items(container: Any) -> int:
    """Return the length of a container."""
    return int(container_class(type(container)).__len__(container))


@_per_class
def container_class(kind: type) -> Any:
    """Return the built-in container that this class extends."""
    return next(base for base in (OrderedDict, *_CONTAINERS) if issubclass(kind, base))


def set_items(container: Any, items: Any) -> None:
    """Replace what a container holds."""
    base = container_class(type(container))
    base.clear(container)
    if issubclass(base, dict):
        for key, item in items.items():
            base.__setitem__(container, key, item)
    else:
        (base.update if base is set else base.extend)(container, items)


class Module(Instance):
    """A module of torch."""

    tag = "module"

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        found = {k: v for k, v in super().attributes(value, around).items() if k not in _MODULE_INTERNALS}
        if issubclass(type(value), nn.parallel.DistributedDataParallel):
            return {name: item for name, item in found.items() if name not in _reducer_attributes()}
        parameters = found.get("_parameters", {})
        for name in [name for name in found if is_derived(parameters, name)]:
            del found[name]
        if id(value) in around.registered.owners:
            for name in ("_parameters", "_buffers", *(["_modules"] if not found.get("_modules") else [])):
                found.pop(name, None)
        elif parameters:
            found["_parameters"] = around.parameters.setdefault(id(value), (value, dict(parameters)))[1]
        return found

    def make(self, kind: type, content: Any) -> Any:
        nn.Module.__init__(made := super().make(kind, content))
        return made


@cache
def _reducer_attributes() -> frozenset[str]:
    """Return the attributes that DDP itself sets, apart from its hooks and whether it sends buffers."""
    classes = nn.parallel.DistributedDataParallel.__mro__
    own = (vars(kind).values() for kind in classes if kind not in nn.Module.__mro__)
    codes = (inspect.unwrap(f).__code__ for f in chain.from_iterable(own) if type(f) is types.FunctionType)
    stored = {op.argval for code in codes for op in dis.get_instructions(code) if op.opname == "STORE_ATTR"}
    return frozenset(stored - {"_comm_hooks", "require_forward_param_sync"} | {"_parameters", "_buffers"})


def is_derived(parameters: Collection[str], name: str) -> bool:
    """Return whether a library computes this attribute anew: weight_norm, spectral_norm, prune, kernels."""
    if name == "_kernels_mode" or name.startswith("_dynamo"):
        return True
    return bool(parameters) and (
        f"{name}_orig" in parameters or (f"{name}_g" in parameters and f"{name}_v" in parameters)
    )


class Optimizer(Instance):
    """An optimizer of torch."""

    tag, is_tied = "optimizer", True

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        moved = ("state", "param_groups") if id(value) in around.registered.owners else ()
        return {
            name: item
            for name, item in super().attributes(value, around).items()
            if name not in _OPTIMIZER_INTERNALS and name not in moved and not name.startswith("_optimizer_")
        }

    def make(self, kind: type, content: Any) -> Any:
        made = super().make(kind, content)
        torch.optim.Optimizer.__setstate__(made, {"defaults": {}})  # which adds the tables of hooks
        vars(made).update({name: OrderedDict() for name in vars(made) if name.startswith("_optimizer_")})
        return made


class Values(Kind):
    """A `Scope`."""

    tag, is_tied = "scope", True

    def attributes(self, value: Scope, around: Surroundings) -> dict[str, Any]:
        return value.read()

    def set_attributes(self, value: Scope, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        if wanted:
            value.write(wanted)


class Globals(Kind):
    """The variables of one of the script's modules."""

    tag, is_tied = "globals", True

    def type_name(self, value: Any) -> str:
        return str(value["__name__"])

    own_name = type_name

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        dead = around.stack.dead.get(id(value), ())
        return {
            name: item
            for name, item in list(value.items())
            if name[:2] != "__" and (name not in dead or type(item) in SCALARS)
        }

    def views(self, value: Any) -> list[Collection[Any]] | None:
        """Which variables of a running module count depends on the line that it has reached."""
        is_running = value["__name__"] == "__main__" or getattr(value.get("__spec__"), "_initializing", False)
        return None if is_running else [value.keys(), value.values()]

    def set_attributes(self, value: Any, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        value.update(wanted)


class Import(Kind):
    """One of the script's modules."""

    tag, is_tied = "import", True

    def type_name(self, value: Any) -> str:
        return str(vars(value)["__name__"])

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        return {"(globals)": vars(value)}

    def views(self, value: Any) -> list[Collection[Any]]:
        return []


class Class(Kind):
    """One of the script's classes."""

    tag, is_tied = "class", True

    def type_name(self, value: Any) -> str:
        return name_of(value)

    def own_name(self, value: Any) -> str:
        return str(value.__qualname__)

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        found = {name: item for name, item in vars(value).items() if not name.startswith(("__", "_abc_"))}
        return found | {"(bases)": value.__bases__, "(call)": vars(value).get("__call__")}

    def views(self, value: Any) -> list[Collection[Any]]:
        return [vars(value).values()]

    def set_attributes(self, value: Any, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        for name in removed:
            type.__delattr__(value, name)
        for name, item in wanted.items():
            type.__setattr__(value, name, item)


def code_name(module: object, code: types.CodeType) -> str:
    """Return the name by which another process knows a function's code."""
    return f"{module}:{code.co_qualname}" + (f":{code.co_firstlineno}" if code.co_name[0] == "<" else "")


class Function(Instance):
    """One of the script's functions."""

    tag, is_tied = "function", True

    def type_name(self, value: Any) -> str:
        return code_name(value.__globals__.get("__name__"), value.__code__)

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        fixed = {
            "globals": value.__globals__,
            "defaults": value.__defaults__,
            "keywords": value.__kwdefaults__,
        }
        fixed |= {f"closure {name}": cell for name, cell in cells}
        return {**vars(value), **{f"({name})": item for name, item in fixed.items()}}


class _Referents:
    """A live view of what an object refers to."""

    def __init__(self, owner: object) -> None:
        self._read = partial(gc.get_referents, owner)

    def __iter__(self) -> abc.Iterator[Any]:
        return iter(self._read())

    def __len__(self) -> int:
        return len(self._read())

    def __contains__(self, item: object) -> bool:
        return item in self._read()


class Cell(Kind):
    """A variable that functions share."""

    tag = "cell"

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        try:
            return {"": value.cell_contents}
        except ValueError:  # not assigned yet
            return {}

    def views(self, value: Any) -> list[Collection[Any]]:
        return [_Referents(value)]

    def make(self, kind: type, content: Any) -> Any:
        return types.CellType()

    def set_attributes(self, value: Any, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        if wanted:
            value.cell_contents = wanted[""]


class Generator(Kind):
    """A generator that waits at a `yield`. It can be set if the other process's waits at the same one."""

    tag, is_tied = "generator", True

    def type_name(self, value: Any) -> str:
        return code_name("", value.gi_code)

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        if (frame := value.gi_frame) is None:
            return {}
        is_bar = process.package_of(frame.f_globals.get("__name__")) in process.PROGRESS_BARS
        return {**frame_slots(frame, loops_only=is_bar), "(yield from)": value.gi_yieldfrom}

    def content(self, value: Any) -> Any:
        return value.gi_frame and value.gi_frame.f_lineno

    def set_attributes(self, value: Any, wanted: Mapping[str, Any], removed: Iterable[str]) -> None:
        if wanted:
            interpreter.set_variables(value.gi_frame, wanted)

    def set_content(self, value: Any, content: Any) -> None:
        if not value.gi_running:  # else it has called the session, and is between two of its items
            raise ValueError(f"it waits at line {content} in the rank, and at {self.content(value)} here")


class Iterator(Kind):
    """One of `interpreter.ITERATORS`."""

    tag, is_tied = "iterator", True

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        return {f"(source {index})": part for index, part in enumerate(interpreter.sources_of(value))}

    def content(self, value: Any) -> Any:
        return interpreter.position_of(value)

    def set_content(self, value: Any, content: Any) -> None:
        interpreter.set_position(value, content)


class Random(Kind):
    """A random generator of Python, numpy or torch."""

    tag = "random"

    def content(self, value: Any) -> Any:
        if isinstance(value, torch.Generator):
            return [value.device.type, bytes(memory_of(value.get_state()))]
        if isinstance(value, random.Random):
            return ["python", msgspec.msgpack.encode(random.Random.getstate(value))]
        state = value.get_state(legacy=False) if hasattr(value, "get_state") else _bits(value).state
        return [state["bit_generator"], pack(state, [])]

    def make(self, kind: type, content: Any) -> Any:
        if kind is torch.Generator:
            return torch.Generator("cpu" if content[0] == "cpu" else device.current())
        if kind is random.Random:
            return random.Random()
        library = sys.modules["numpy"].random
        if not issubclass(bits := vars(library).get(content[0], type), library.BitGenerator):
            raise TypeError("this process has no such generator")
        return bits() if kind is bits else kind(bits())

    def set_content(self, value: Any, content: Any) -> None:
        if isinstance(value, torch.Generator):
            value.set_state(torch.frombuffer(bytearray(content[1]), dtype=torch.uint8))
        elif isinstance(value, random.Random):
            version, words, gaussian = msgspec.msgpack.decode(content[1])
            random.Random.setstate(value, (version, tuple(words), gaussian))
        elif hasattr(value, "set_state"):
            value.set_state(unpack(content[1], []))
        else:
            _bits(value).state = unpack(content[1], [])


def _bits(generator: Any) -> Any:
    return getattr(generator, "bit_generator", generator)


class Bytes(Kind):
    """A bytearray."""

    tag = "bytes"

    def content(self, value: Any) -> Any:
        return bytes(value)

    def make(self, kind: type, content: Any) -> Any:
        return bytearray()

    def set_content(self, value: Any, content: Any) -> None:
        value[:] = content


class Buffer(Kind):
    """A small `StringIO` or `BytesIO`. One that is closed, or has grown large, stays with its process."""

    tag = "buffer"

    def content(self, value: Any) -> Any:
        if not _is_small_buffer(value):
            return None
        held, *rest, _ = value.__getstate__()
        return [held.encode(errors="surrogatepass") if isinstance(held, str) else held, *rest]

    def make(self, kind: type, content: Any) -> Any:
        if kind not in (io.StringIO, io.BytesIO):
            raise TypeError(f"{kind.__name__} is no buffer")
        return kind()

    def set_content(self, value: Any, content: Any) -> None:
        if content is not None:
            held, *rest = content
            is_text = type(value) is io.StringIO
            value.__setstate__((held.decode(errors="surrogatepass") if is_text else held, *rest, None))


def _is_small_buffer(value: Any) -> bool:
    is_open = type(value) in (io.StringIO, io.BytesIO) and not value.closed
    return is_open and value.tell() <= _BUFFER_BYTES_MAX and len(value.getvalue()) <= _BUFFER_BYTES_MAX


class Numbers(Kind):
    """A small `array.array`, or a value that the script shares with its loader's workers."""

    tag, is_tied = "numbers", True

    def content(self, value: Any) -> Any:
        return bytes(_numbers_of(value))

    def set_content(self, value: Any, content: Any) -> None:
        if isinstance(value, array.array):
            value[:] = array.array(value.typecode, content)
        else:
            memoryview(_numbers_of(value)).cast("B")[:] = content


def _numbers_of(value: Any) -> Any:
    """Return what has the memory of one of `Numbers`; None for any other value."""
    kind = type(value)
    if kind.__module__ == "multiprocessing.sharedctypes" and "_obj" in getattr(value, "__dict__", ()):
        return value._obj
    is_shared = issubclass(kind, ctypes.Array | ctypes._SimpleCData) and "_wrapper" in vars(value)
    return value if is_shared or kind is array.array else None


class Rows(Kind):
    """A reader of `csv`. Between two rows, its place is that of its source."""

    tag, is_tied = "rows", True

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        (source,) = (part for part in gc.get_referents(value) if hasattr(type(part), "__next__"))
        return {"(source 0)": source}


class File(Kind):
    """A file that the script is reading. Its content is its `open_files.Place`."""

    tag = "file"

    def content(self, value: Any) -> Any:
        place = open_files.place_of(value)
        return place and list(place)

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        is_lost = open_files.is_being_read(value) and open_files.place_of(value) is None
        return {"(place)": UnreadableLoop()} if is_lost else {}

    def make(self, kind: type, content: Any) -> Any:
        if not issubclass(kind, io.IOBase):
            raise TypeError(f"{kind.__name__} is no file")
        return kind.__new__(kind)

    def set_content(self, value: Any, content: Any) -> None:
        if content is not None:  # else the rank has closed it
            open_files.go_to(value, open_files.Place(*content))


class Queue(Kind):
    """A queue between threads. The batches in it cannot move, nor can the thread that has read ahead."""

    tag, is_tied = "queue", True

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        return {"(batches)": UnreadableLoop()} if handles.has_held_batches(value) else {}


class Array(Instance):
    """A tensor or a numpy array. `arrays.py` has their content."""

    tag = "array"

    def attributes(self, value: Any, around: Surroundings) -> dict[str, Any]:
        return {name: item for name, item in (_dict_of(value) or {}).items() if name[0] != "_"}

    def views(self, value: Any) -> list[Collection[Any]] | None:
        return [vars(value).values()] if isinstance(value, Tensor) else []


class Leaf(enum.Enum):
    """What the walk does not enter."""

    VALUE = enum.auto()  #: it never changes, and `values.py` may know how to send it
    HANDLE = enum.auto()  #: it belongs to the process
    CODE = enum.auto()  #: a library's function, class or module
    OPAQUE = enum.auto()  #: nothing is known of what it holds


INSTANCE, MODULE, OPTIMIZER, VALUES, GLOBALS, IMPORT = (
    Instance(),
    Module(),
    Optimizer(),
    Values(),
    Globals(),
    Import(),
)
CLASS, FUNCTION, CELL, GENERATOR, ITERATOR = Class(), Function(), Cell(), Generator(), Iterator()
RANDOM, BYTES, ARRAY = Random(), Bytes(), Array()
WRAPPER, FILE, QUEUE = Wrapper(), File(), Queue()
BUFFER = Buffer()
NUMBERS = Numbers()
ROWS = Rows()
BY_TAG: dict[str, Kind] = {kind.tag: kind for kind in list(globals().values()) if isinstance(kind, Kind)}
_EXACT: dict[type, Kind] = {
    types.CellType: CELL,
    bytearray: BYTES,
    torch.Generator: RANDOM,
    random.Random: RANDOM,
    queue.Queue: QUEUE,
    queue.SimpleQueue: QUEUE,
    _CSV_READER: ROWS,
    csv.DictReader: INSTANCE,
    **dict.fromkeys((list, set, deque, OrderedDict, defaultdict, *_PLAIN_LIBRARY_CLASSES), INSTANCE),
}


def kind_of(value: Any, stack: Stack) -> Kind | Leaf:
    """Return how to treat a value that is not one of `values.py`."""
    kind = type(value)
    if kind is dict:
        is_globals = "__builtins__" in value and "__name__" in value
        return INSTANCE if not is_globals else GLOBALS if stack.is_script(value) else Leaf.HANDLE
    if kind is types.FunctionType:
        if "gridagent" in map(process.package_of, (value.__module__, value.__globals__.get("__name__"))):
            return Leaf.HANDLE
        return FUNCTION if stack.is_script(value.__globals__) else Leaf.CODE
    if kind is types.GeneratorType:
        return _generator_kind(value)
    if issubclass(kind, type):
        return CLASS if _is_script_class(value) and not issubclass(value, enum.Enum) else Leaf.CODE
    if issubclass(kind, types.ModuleType):
        return IMPORT if kind is types.ModuleType and stack.is_script(vars(value)) else Leaf.HANDLE
    if kind in interpreter.ITERATORS:
        return ITERATOR if interpreter.has_position(value) else Leaf.OPAQUE
    if issubclass(kind, Tensor) and shard_of(value) is value and is_wrapper(value):
        return WRAPPER
    if issubclass(kind, io.IOBase) and open_files.is_being_read(value) and open_files.place_of(value):
        return FILE
    return _kind_if_small(value) or kind_of_class(kind)


def _kind_if_small(value: Any) -> Kind | None:
    if (numbers := _numbers_of(value)) is not None and memoryview(numbers).nbytes <= _NUMBERS_BYTES_MAX:
        return NUMBERS
    return BUFFER if _is_small_buffer(value) else None


def _generator_kind(value: Any) -> Kind | Leaf:
    package = process.package_of(value.gi_frame and value.gi_frame.f_globals.get("__name__"))
    if package == "gridagent":
        return Leaf.HANDLE
    return Leaf.OPAQUE if package in ("torch", "datasets") else GENERATOR


@_per_class
def kind_of_class(kind: type) -> Kind | Leaf:
    """Return how to treat the objects of a class, where that depends on nothing else."""
    numpy = sys.modules.get("numpy")
    if kind in _EXACT or kind is dict or kind.__module__ == "collections":
        return _EXACT.get(kind, INSTANCE if issubclass(kind, _CONTAINERS) else Leaf.HANDLE)
    if issubclass(kind, Scope):
        return VALUES
    if issubclass(kind, Tensor) or (numpy and issubclass(kind, numpy.ndarray)):
        return ARRAY
    if numpy and kind.__module__.startswith("numpy.random.") and hasattr(kind, "__getstate__"):
        known = (numpy.random.Generator, numpy.random.RandomState, numpy.random.BitGenerator)
        return RANDOM if issubclass(kind, known) else Leaf.OPAQUE
    if issubclass(kind, nn.Module):
        return MODULE if _base_of(kind) is object else Leaf.OPAQUE
    if kind is types.BuiltinFunctionType:
        return Leaf.CODE
    if has_hidden_position(kind):
        return Leaf.OPAQUE
    if process.is_handle(kind):
        return Leaf.HANDLE
    if issubclass(kind, torch.optim.Optimizer):
        return OPTIMIZER
    return INSTANCE if _base_of(kind) in (object, types.SimpleNamespace, *_CONTAINERS) else Leaf.OPAQUE


def has_hidden_position(kind: type) -> bool:
    """Return whether it is an iterator of a library whose position cannot be read, such as a DataLoader's."""
    package = process.package_of(kind.__module__)
    is_file = hasattr(kind, "fileno") or package in ("gridagent", "weakref", *process.PROGRESS_BARS)
    is_plain = (
        _base_of(kind) is object and package not in ("torch", "torchdata") and not process.is_handle(kind)
    )
    return hasattr(kind, "__next__") and (not (is_file or is_plain) or kind.__name__ == "UnreadableLoop")


def shows_by_name(value: Any, kind: Kind) -> bool:
    """Return whether its attributes are all in its `__dict__`, and their names alone decide which count."""
    own = type(value)
    is_plain = kind in (INSTANCE, OPTIMIZER) or own is nn.parallel.DistributedDataParallel
    return is_plain and not (_slots(own) or issubclass(own, DataLoader)) and type(_dict_of(value)) is dict


def is_fixed(name: str) -> bool:
    """Return whether an attribute of this name can only be changed in place."""
    return name.startswith((FIXED, LOOP))
