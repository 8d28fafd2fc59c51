"""How much longer the parsers take for ten times the input; about 10 is linear.

Tests count lines of Python, which misses a regex that backtracks. This shows it.
"""

import contextlib
import sys
import time
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridagent.common.signals.nvidia import KernelParser
from gridctl.diagnose.hardware import devices
from gridctl.model.filter.parser import WhereError, parse
from gridctl.model.health.diagnosis import InputText
from support.samples.hardware_lines import FORMS, PCI, TEXTS


def filter_text(piece: str, size: int) -> None:
    """Parse a filter that repeats `piece`."""
    with contextlib.suppress(WhereError):
        parse((piece * size)[:size] + "=", ("risk",))


def kernel_line(piece: str, size: int) -> None:
    """Parse an Xid line whose process name repeats `piece`."""
    list(KernelParser().feed(f"[ 1.5] NVRM: Xid (PCI:0000:3b:00): 154, pid=1, name={piece * size}"))


def hardware_log(form: str, size: int) -> None:
    """Diagnose a log with `size` lines of one form."""
    lines = (
        f"[ {n}.5] " * (n % 3) + form.format(n=n, pci=PCI[n % len(PCI)], name=f"job{n}", text=TEXTS[n % 9])
        for n in range(size)
    )
    list(devices([InputText("log", "\n".join(lines))]))


def growth(work: Callable[[str, int], None], piece: str) -> float:
    """Return the ratio of the CPU times for a large and a small input."""
    small_s, large_s = (
        min(timeit.repeat(partial(work, piece, size), timer=time.process_time, repeat=3, number=1))
        for size in (199, 1990)
    )
    return large_s / max(small_s, 1e-6)


if __name__ == "__main__":
    for parser, pieces in (
        (filter_text, [" ", "(", "!", '"', "'\"", "not ", "( ", "risk=1 & ", "risk ", "a&"]),
        (kernel_line, [" ", "0", "a", ",", "(", "[", "name=", "PCI:0000:", ", pid=1, name=", "\n"]),
        (hardware_log, FORMS),
    ):
        ratio, worst = max((growth(parser, piece), piece) for piece in pieces)
        print(f"{parser.__name__}: at most {ratio:.1f} times, for {worst!r}")
