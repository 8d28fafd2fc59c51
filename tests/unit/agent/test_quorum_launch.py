"""Starting a quorum job."""

import argparse
import os

import pytest

from gridagent.cli import main
from gridagent.common.local.environment import JOB_VARIABLES
from gridagent.runner.quorum_options import add_options


@pytest.mark.parametrize("command", ["exec", "pod"])
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--quorum=most", "--quorum is 'most'"),
        ("--quorum=0", "--quorum is '0'"),
        ("--quorum=", "--quorum is empty"),
        ("--quorum=2 --quorum-grace=nan", "--quorum-grace is 'nan'"),
        ("--quorum=2 --quorum-staleness=1.5", "a whole number"),
        ("--quorum-timeout=3", "add `--quorum majority`"),
        ("--quorum=2 --resume", "omit --resume"),
        ("--quorum=2 --framework", "omit --framework"),
    ],
)
def test_bad_options_start_nothing(tmp_path, monkeypatch, capsys, command, options, words):
    monkeypatch.setattr(os, "environ", {})
    assert main([command, f"--home={tmp_path}", *options.split(), "--", "true"]) == 1
    assert words in capsys.readouterr().err


def test_every_option_reaches_a_spare():
    add_options(parser := argparse.ArgumentParser())
    assert set(vars(parser.parse_args([]))) < set(JOB_VARIABLES)
