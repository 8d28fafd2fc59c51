"""Measures of work that do not depend on the machine's speed or load."""

import gc
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any


def lines_run(work: Callable[[], object]) -> int:
    """Count the lines of Python that `work` runs. A call into C, such as a regex, is part of one line."""
    count = 0

    def trace(_frame: object, event: str, _argument: object) -> Any:
        nonlocal count
        count += event == "line"
        return trace

    before, collecting = sys.gettrace(), gc.isenabled()
    gc.disable()  # finalizers of other tests' objects would count
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
        if collecting:
            gc.enable()
    return count


def peak_bytes(work: Callable[[], object]) -> int:
    """Return the most memory that Python's allocations hold during `work`."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
