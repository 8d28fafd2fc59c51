"""Load the dumps of torch's flight recorder, which are pickles or JSON.

No class is allowed in a pickle, so it can run no code. A few bytes of it can still claim all memory, or nest
until Python crashes. So a child with limits loads each one.
"""

import faulthandler
import gc
import io
import multiprocessing
import pickle  # noqa: TID251 (torch writes them, and `_PlainData` allows no class)
import re
import resource
import signal
from multiprocessing.connection import Connection
from typing import Any, NoReturn, Self

import msgspec

from gridctl.model.health.dumps import Dump, dump_of

MEMORY_BYTES_MAX = 2 << 30
LOAD_S_MAX = 10
_ANSWER_BYTES_MAX = 16 << 20
_PICKLED_DICT = re.compile(rb"\x80[\x02-\x05](?:\x95.{8})?\}", re.DOTALL)
_JSON = re.compile(rb'\s*\{.{0,4096}?"(?:entries|pg_config|pg_status)"\s*:', re.DOTALL)
_ANSWER = msgspec.msgpack.Decoder(Dump | str)


def is_dump(first: bytes | bytearray) -> bool:
    """Return whether a file with these first bytes may be a dump."""
    return bool(_PICKLED_DICT.match(first) or _JSON.match(first))


class _PlainData(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise pickle.UnpicklingError(f"it names the class {module[:60]}.{name[:60]}")


class DumpReader:
    """A context manager. The child starts with the first dump."""

    def __init__(self) -> None:
        self._child: tuple[Any, Connection] | None = None
        self._texts: dict[Any, Any] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._child:
            process, connection = self._child
            self._child = None
            process.kill()
            process.join()
            connection.close()

    def read(self, data: bytes) -> Dump:
        """Raises `ValueError`, which says what is wrong with the file."""
        if self._child is None:
            context = multiprocessing.get_context("fork")
            ours, theirs = context.Pipe()
            process = context.Process(target=_serve, args=(theirs, ours), daemon=True)
            process.start()
            theirs.close()
            self._child = process, ours
        try:
            self._child[1].send_bytes(data)
            answer = _ANSWER.decode(self._child[1].recv_bytes(_ANSWER_BYTES_MAX))
        except (EOFError, OSError):
            self.__exit__()
            answer = "loading it takes too much time or memory"
        if isinstance(answer, str):
            raise ValueError(f"it is no whole dump of torch's flight recorder: {answer}")
        # Each rank lists all ranks of its groups.
        answer.configured = {
            name: self._texts.setdefault(one, one) for name, one in answer.configured.items()
        }
        return answer


def _serve(connection: Connection, parents_end: Connection) -> None:
    parents_end.close()
    gc.disable()
    faulthandler.disable()
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if resource.getrlimit(resource.RLIMIT_DATA)[0] not in range(MEMORY_BYTES_MAX):
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    while True:
        try:
            data = connection.recv_bytes()
        except EOFError:
            return
        signal.alarm(LOAD_S_MAX)
        answer = _answer(data)
        signal.alarm(0)
        connection.send_bytes(answer)


def _answer(data: bytes) -> bytes:
    try:
        file = io.BufferedReader(io.BytesIO(data))  # without its `peek`, loading takes three times as long
        document = _PlainData(file).load() if data[0] == 0x80 else msgspec.json.decode(data)
        return msgspec.msgpack.encode(dump_of(document) or "it has other content")
    except Exception as error:  # a damaged pickle may raise anything
        return msgspec.msgpack.encode(ascii(str(error)[:200])[1:-1] or type(error).__name__)
