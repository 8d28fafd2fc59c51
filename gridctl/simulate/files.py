"""Write a simulated recording and its ground-truth file."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from gridagent.wire import StreamRecord
from gridctl.model.health.truth import Truth
from gridctl.ports.recording.reader import compressing_writer, truth_path


def write(path: Path, header: dict[str, Any], records: Iterable[StreamRecord], truth: Truth) -> int:
    """Write both files and return the number of records. Streams line by line; the bytes are reproducible."""
    encode = msgspec.json.Encoder().encode
    count = 0
    with path.open("wb") as raw, compressing_writer(path, raw) as out:
        out.write(encode(header) + b"\n")
        for record in records:
            line = {"t": record.t_unix_s, "node": record.node, "kind": record.kind, **record.v}
            out.write(encode(line) + b"\n")
            count += 1
    truth_path(path).write_bytes(msgspec.json.format(encode(truth), indent=1) + b"\n")
    return count
