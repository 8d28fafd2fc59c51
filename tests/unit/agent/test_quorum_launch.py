"""Starting a quorum job, and when its launcher may see a rank end."""

import argparse
import os

import pytest
from gridagent.job.outcome import Outcome

from gridagent.cli import main
from gridagent.common.local.environment import JOB_VARIABLES
from gridagent.job.status import EXIT_REQUEUE
from gridagent.runner.placement.notices import Ended, Holding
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


@pytest.mark.parametrize("own", [-9, 1, EXIT_REQUEUE])
@pytest.mark.parametrize("others", [0, 1])
def test_a_dead_replica_ends_as_its_job_does(own, others):
    outcome = Outcome(hold_s=10)
    outcome.apply_notice(Holding(0, moved=False, recoverable=True, quorum=True), 0)
    outcome.child_ended(own, 1)
    for now_s in range(1, 100):
        outcome.probed([True, False], now_s)
        assert outcome.status(now_s) is None
    outcome.apply_notice(Ended(others), 100)
    assert outcome.status(103) == (others and own)


def test_every_option_reaches_a_spare():
    add_options(parser := argparse.ArgumentParser())
    assert set(vars(parser.parse_args([]))) < set(JOB_VARIABLES)
