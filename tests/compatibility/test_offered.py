"""Commands, flags, exit codes, exported names and keys of every release are still there."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent


def is_kept(promise, today):
    """A struct may have gained keys."""
    words = set(promise.split())
    grown = promise.startswith(("keys", "fields")) and any(words <= set(line.split()) for line in today)
    return promise in today or grown


@pytest.mark.quick
@pytest.mark.parametrize("release", sorted(HERE.glob("*/offered.txt")), ids=lambda path: path.parent.name)
def test_nothing_that_a_release_offered_is_gone(release):
    today = set(subprocess.check_output([sys.executable, HERE / "offered.py"], text=True).splitlines())
    promises = release.read_text().splitlines()
    assert len(promises) > 1000
    assert [promise for promise in promises if not is_kept(promise, today)] == []
