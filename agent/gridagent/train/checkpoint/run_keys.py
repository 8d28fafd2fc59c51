"""Tell a script's training runs apart. They cannot be counted, since a script may skip the finished ones.

A key has three digests: of the variables of the `for` loops around the call, of its lines, and of its folder.
"""

import dis
import hashlib
import sys
import traceback
from collections.abc import Iterator, Sequence
from types import FrameType

from gridagent.train.common.code_digest import is_installed
from gridagent.train.variables.interpreter import variables_of

_STORES = ("STORE_FAST", "STORE_NAME", "STORE_GLOBAL", "STORE_DEREF")


def key_of_call(folder: object) -> str:
    """Return the key of the run that the script is starting. `folder`: where that writes."""
    loops, lines = list[object](), list[object]()
    for frame, line in traceback.walk_stack(sys._getframe()):
        module, file = frame.f_globals.get("__name__", ""), frame.f_code.co_filename
        if module == "__main__" or not (module.startswith("gridagent.") or is_installed(file)):
            values = frame.f_globals | variables_of(frame)
            found = (values.get(name) for name in _loop_variables(frame))
            loops += [value for value in found if isinstance(value, int | float | str)]
            lines.append((frame.f_code.co_name, line))
            if frame.f_code.co_name == "<module>":  # a rank and a spare are launched differently
                break
    return ".".join(
        hashlib.sha256(ascii(part).encode()).hexdigest()[:8] for part in (loops, lines, str(folder))
    )


def _loop_variables(frame: FrameType) -> Iterator[str]:
    is_target = False
    for op in dis.get_instructions(frame.f_code):
        if op.opname == "FOR_ITER":
            is_target = op.offset < frame.f_lasti < op.argval
        elif is_target and op.opname.startswith(_STORES):
            names = op.argval if isinstance(op.argval, tuple) else (op.argval,)  # 3.13 joins two
            yield from names[: op.opname.count("STORE")]
            is_target = "LOAD" not in op.opname
        elif not op.opname.startswith(("UNPACK_", "EXTENDED_ARG")):
            is_target = False


def nearest(key: str, keys: Sequence[str]) -> int:
    """Return the index of the first of the keys that are most like `key`."""
    return max(range(len(keys)), key=lambda index: _agreement(key, keys[index]))


def is_another_run(key: str, other: str, *, same_script: bool) -> bool:
    """A script may resume from another line, or name its folder by the time; but hardly both."""
    loops, lines, folder = _agreement(key, other)
    return bool(key and other) and not (loops and (lines or folder or not same_script))


def _agreement(key: str, other: str) -> list[bool]:
    return [
        ours == theirs for ours, theirs in zip(*(f"{k}..".split(".")[:3] for k in (key, other)), strict=True)
    ]
