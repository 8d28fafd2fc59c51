"""What `gridagent exec` makes of a command line and of a launcher's variables."""

import os

import pytest

from gridagent.environment import carried
from gridagent.launch import command_to_run


@pytest.mark.parametrize(
    ("given", "run"),
    [
        ("python train.py -u", "python -m gridagent.train.auto train.py -u"),
        ("/v/bin/python3.12 -u -m lm.train 1", "/v/bin/python3.12 -u -m gridagent.train.auto -m lm.train 1"),
        ("bash train.sh", ""),
        ("python -c pass", ""),
        ("./train.py", ""),
    ],
)
def test_auto_wraps_a_python_command_and_names_any_other(given, run, monkeypatch, capsys):
    monkeypatch.setenv("GRIDAGENT_AUTO", "1")
    assert command_to_run(given.split()) == (run or given).split()
    assert ("GRIDAGENT_AUTO" in carried(os.environ, ())) == bool(run)
    assert capsys.readouterr().err.count("runs unchanged\n") == (not run)
