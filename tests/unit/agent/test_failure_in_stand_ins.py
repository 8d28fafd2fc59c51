"""A script's error stays the script's when it passes through a stand-in for a file function."""

import pytest

from gridagent.runner.restarts.failure import describe

INJECT = "/site-packages/gridagent/inject"


@pytest.mark.parametrize("guard", ["repeated_steps", "opened_files", "renames"])
def test_a_missing_file_is_not_blamed_on_gridagent(guard):
    files = [
        "/work/train.py",
        *(f"{INJECT}/{name}.py" for name in ("patching", "files/interception", f"files/{guard}")),
    ]
    frames = "".join(f'  File "{file}", line 7, in call\n' for file in files)
    output = f"Traceback (most recent call last):\n{frames}FileNotFoundError: [Errno 2] No such file\n"
    failure = describe(1, output, 0.0)
    assert (failure.where, failure.is_from_agent, failure.is_through_agent) == (
        "/work/train.py:7",
        False,
        False,
    )
