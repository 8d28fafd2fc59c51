"""Shared by the tests that create a `Session` in pytest's own process."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.train.rank import process


def _main_source(_folder: str) -> dict[str, bytes]:
    path = getattr(sys.modules["__main__"], "__file__", __file__)  # a worker of xdist has none
    return {"__main__": Path(path).read_bytes()}


@pytest.fixture(scope="module", autouse=True)
def _script_is_one_file() -> Iterator[None]:
    """Else each `Session` takes gridctl and all collected tests for its script, and reads them for 0.5 s."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process, "script_sources", _main_source)
        yield
