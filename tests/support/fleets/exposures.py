"""Wait for a home's exposure windows."""

import time

from gridctl.history import History
from gridctl.home import Home

Windows = set[tuple[str, str, str]]


def windows(home: Home, where: str = "true") -> Windows:
    """Return (node, role, state) of each."""
    return set(
        map(tuple, History(home.journal).query(f"SELECT node, role, state FROM exposures WHERE {where}")[1])
    )


def await_windows(home: Home, expected: Windows, where: str = "true") -> None:
    until_s = time.monotonic() + 120
    while (found := windows(home, where)) != expected:
        assert time.monotonic() < until_s, found
        time.sleep(0.5)
