"""The collector process: read an `Order` from stdin and write an `Outcome` to stdout."""

import contextlib
import os
import signal
import sys

import msgspec

from gridagent.evidence import Order, tools
from gridagent.evidence.collect import collect


def _end(*_: object) -> None:
    tools.end_all()
    os._exit(1)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _end)
    with contextlib.suppress(OSError):
        os.nice(10)  # training comes first
    tools.adopt()
    outcome = collect(msgspec.json.decode(sys.stdin.buffer.read(), type=Order))
    tools.end_all()
    sys.stdout.buffer.write(msgspec.json.encode(outcome))
    sys.stdout.buffer.flush()
    os._exit(0)  # do not wait for a thread that hangs in a read
