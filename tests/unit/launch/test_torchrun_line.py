"""A line means to `gridctl launch` what it means to the installed torchrun."""

import argparse
import os

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed.elastic.multiprocessing import Std
from torch.distributed.elastic.multiprocessing.api import to_map
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint
from torch.distributed.run import get_args_parser

from gridctl.errors import UsageError
from gridctl.launch import torchrun_line
from gridctl.launch.script import rank_command
from gridctl.launch.torchrun_line import OPTIONS, SWITCHES, endpoint_of, extras_of, read, streams_of

OWN = {"--spares": True, "--fresh": False, "--no-keep-warm": False, "--node-check": True}


def actions() -> list[argparse.Action]:
    return [
        action for action in get_args_parser()._actions if action.option_strings and action.dest != "help"
    ]


def given_in(words: list[str], environ: dict[str, str] | None = None) -> dict[str, str]:
    line = read(words, OWN, environ or {})
    return {name: value for name, _, value in (word.partition("=") for word in line.options)} | line.extras


def test_each_option_of_torchrun_is_known_in_each_spelling() -> None:
    for action in actions():
        name = "--" + action.dest.replace("_", "-")
        assert name in OPTIONS, "honour it, or refuse it with a reason"
        assert (action.nargs == 0) == (name in SWITCHES)
        value = [] if name in SWITCHES else ["1"]
        for spelling in action.option_strings:
            assert given_in([spelling, *value, "train.py"]) == {name: "".join(value)}


def test_each_variable_of_torchrun_is_read_and_the_line_wins(monkeypatch) -> None:
    for action in actions():
        name, variable = "--" + action.dest.replace("_", "-"), f"PET_{action.dest.upper()}"
        with monkeypatch.context() as changed:
            changed.setenv(variable, "1")
            is_read = next(one for one in actions() if one.dest == action.dest).default in ("1", True)
        if is_read and name != "--nnodes":  # which `request.py` reads
            assert name in given_in(["train.py"], {variable: "1"})
    assert given_in(["--tee=3", "t.py"], {"PET_TEE": "1", "PET_MODULE": "0"}) == {"--tee": "3"}


@given(st.sampled_from(OPTIONS), st.integers(3, 30))
def test_a_shortened_option_means_what_it_means_to_torchrun(name, length) -> None:
    short = name[:length]
    matches = {
        action.dest for action in actions() for full in action.option_strings if full.startswith(short)
    }
    words = [short, *([] if name in SWITCHES else ["1"]), "train.py"]
    if len(matches & {option[2:].replace("-", "_") for option in OPTIONS}) == 1 or short == name:
        assert list(given_in(words)) == [name]
    elif short not in OPTIONS and len([option for option in OPTIONS if option.startswith(short)]) > 1:
        with pytest.raises(UsageError, match="could be"):
            read(words, OWN, {})


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["-m", "scripts.train", "--", "--depth=20"], ["-m", "scripts.train", "--depth=20"]),
        (["-t3", "train.py", "--", "--", "x"], ["train.py", "--", "x"]),
        (["train.py", "--tee", "3", "--", "x"], ["train.py", "--tee", "3", "--", "x"]),
        (["train", "--nnodes=3"], ["train", "--nnodes=3"]),
        (["./without-shebang"], ["./without-shebang"]),
        (["--run-path", "--no-python", "train"], ["train"]),
    ],
)
def test_python_runs_what_torchrun_would_give_it(words, expected, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("train.py", "train", "without-shebang"):
        (tmp_path / name).write_text("print()")
    os.chmod("without-shebang", 0o755)
    line = read(words, OWN, {})
    switches = {"is_module": "--module" in line.options, "no_python": "--no-python" in line.options}
    assert rank_command(line.command, **switches, runs_path="--run-path" in line.extras)[1:] == expected


@pytest.mark.parametrize(
    "text", ["a.b:1", "a", "[::1]", "[::1]:29400", "10.0.0.1:0", " n1:5 ", "[fe80::1]:65535"]
)
def test_an_endpoint_is_split_as_torchrun_splits_it(text) -> None:
    assert endpoint_of(text) == parse_rendezvous_endpoint(text, 0)


@given(
    st.one_of(st.integers(0, 3).map(str), st.dictionaries(st.integers(0, 4), st.integers(0, 3), min_size=1))
)
def test_the_streams_of_each_rank_are_torchruns(value) -> None:
    text = value if isinstance(value, str) else ",".join(f"{rank}:{bits}" for rank, bits in value.items())
    assert {rank: streams_of(text, rank) for rank in range(4)} == to_map(Std.from_str(text), 4)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("--tee", "4"), ("--redirects", "0:1,"), ("--local-ranks-filter", "a"), ("--logs-specs", "mine")),
        *(("--shutdown-timeout", "-1"), ("--signals-to-handle", "SIGKILL"), ("--monitor-interval", "x")),
        *(("--event-log-handler", "scuba"), ("--start-method", "thread"), ("--numa-binding", "all")),
    ],
)
def test_what_cannot_be_honoured_is_refused_by_its_name(name, value) -> None:
    assert name in torchrun_line.EXTRAS
    with pytest.raises(UsageError, match=name):
        extras_of({name: value}, {})
