"""Commands, flags, exit codes, exported names and keys of every release are still there."""

import subprocess
import sys

import pytest

from compatibility.releases import HERE, having


def is_kept(promise, today):
    """A struct may have gained keys."""
    if promise in today:
        return True
    words = set(promise.split())
    return promise.startswith(("keys", "fields")) and any(words <= set(line.split()) for line in today)


@pytest.mark.quick
def test_nothing_that_a_release_offered_is_gone():
    today = set(subprocess.check_output([sys.executable, HERE / "offered.py"], text=True).splitlines())
    for release in having("offered.txt"):  # not parametrised: `make test` would run only the first
        promises = (release / "offered.txt").read_text().splitlines()
        assert len(promises) > 1000
        assert [promise for promise in promises if not is_kept(promise, today)] == [], release.name
