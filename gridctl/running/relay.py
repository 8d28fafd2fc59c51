"""Carry the looks at several machines through srun or pdsh to one `gridctl diagnose`.

A look follows the text of its answer, packed into short lines, since srun may mix longer ones. It lists the
lines of that text, so that only what others have added counts as input, such as the errors of pdsh.
"""

import base64
import re
import textwrap
import zlib
from collections import defaultdict
from collections.abc import Sequence

import msgspec

from gridctl.model.health.diagnosis import DamagedInput, InputText
from gridctl.running.seen import Look

_MARK = "gridctl-look"
_PART = re.compile(rf"{_MARK} ([0-9a-f]{{8}}) ([0-9]{{1,5}})/([0-9]{{1,5}}) ([\w+/=]+)\s*$")
_LINE_CHARS = 800
_UNPACKED_BYTES_MAX = 16 << 20


class _Packed(msgspec.Struct):
    look: Look
    lines: list[int]  #: `_checksum` of each line of the answer


def with_look(answer: str, look: Look) -> str:
    """Return the text of an answer, followed by the look that has led to it."""
    data = zlib.compress(msgspec.msgpack.encode(_Packed(look, list(map(_checksum, answer.splitlines())))))
    parts = textwrap.wrap(base64.b64encode(data).decode(), _LINE_CHARS)
    head = f"{_MARK} {zlib.crc32(data):08x}"
    return answer + "\n" + "".join(f"{head} {at}/{len(parts)} {part}\n" for at, part in enumerate(parts, 1))


def take_looks(inputs: Sequence[InputText]) -> tuple[list[Look], list[InputText]]:
    """Return the looks in the inputs, and the inputs without them."""
    looks: list[Look] = []
    rest: list[InputText] = []
    for one in inputs:
        if not (
            isinstance(one.text, str) and _MARK in one.text and any(map(_PART.search, one.text.splitlines()))
        ):
            rest.append(one)
            continue
        parts: dict[str, dict[int, str]] = defaultdict(dict)
        others = []
        for line in one.text.splitlines():
            if part := _PART.search(line):
                parts[part[1]][int(part[2])] = part[4]
            else:
                others.append(line)
        packed = [_unpacked(own) for own in parts.values()]
        looks += [found.look for found in packed if found]
        said = {0, *(number for found in packed if found for number in found.lines)}
        others = [line for line in others if said.isdisjoint(map(_checksum, _without_prefixes(line)))]
        if not all(packed):
            problem = "the output of a node is incomplete, or from another release of gridctl: run it again"
            rest.append(DamagedInput(one.name, "\n".join(others), problem))
        elif others:
            rest.append(InputText(one.name, "\n".join(others)))
    return looks, rest


def _unpacked(parts: dict[int, str]) -> _Packed | None:
    try:
        data = base64.b64decode("".join(text for _, text in sorted(parts.items())))
        unpacker = zlib.decompressobj()
        packed = msgspec.msgpack.decode(unpacker.decompress(data, _UNPACKED_BYTES_MAX), type=_Packed)
    except (ValueError, zlib.error, msgspec.MsgspecError):
        return None
    return (
        packed
        if unpacker.eof and all(rank.stacks and rank.stacks[0].is_rank for rank in packed.look.ranks)
        else None
    )


def _without_prefixes(line: str) -> tuple[str, ...]:
    """Return the line, and what follows a name such as pdsh, srun or kubectl put before it."""
    return line, line.partition(":")[2] if ":" in line else line, line.partition("] ")[2] or line


def _checksum(line: str) -> int:
    return zlib.crc32(line.strip().encode(errors="replace"))
