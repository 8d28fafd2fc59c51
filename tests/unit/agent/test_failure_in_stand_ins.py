"""A script's error stays the script's when it passes through a stand-in for a file function."""

from gridagent.runner.restarts.failure import describe

INJECT = "/site-packages/gridagent/inject"


def test_a_missing_file_in_a_repeated_step_is_not_blamed_on_gridagent():
    files = [
        "/work/train.py",
        *(f"{INJECT}/{name}.py" for name in ("patching", "files/interception", "files/repeated_steps")),
    ]
    frames = "".join(f'  File "{file}", line 7, in call\n' for file in files)
    output = f"Traceback (most recent call last):\n{frames}FileNotFoundError: [Errno 2] No such file\n"
    failure = describe(1, output, 0.0)
    assert (failure.where, failure.is_from_agent, failure.is_through_agent) == (
        "/work/train.py:7",
        False,
        False,
    )
