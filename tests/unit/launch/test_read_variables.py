"""Which environment variables identify a job, and which keep a spare from taking a rank."""

import os
import sys

import pytest

from gridagent.common.local.environment import identifying_digests
from gridagent.common.read_variables import may_be_read, patterns_read_by
from gridagent.inject.environ_reads import EnvironReads
from gridctl.launch.script import inspect

ENVIRON = dict.fromkeys(["LR", "CFG_DEPTH", "TICKET", "HOME", "RANK", "HF_TOKEN", "OMP_NUM_THREADS"], "1")


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("rate = float(os.environ.get('LR', 0.1))", ["LR"]),
        ('def setting(name):\n    return os.getenv(name)\nsetting("LR")', ["LR"]),
        ("for key in vars(args):\n    os.environ.get(key.upper())\nlr: float = 0.1", ["LR"]),
        ("{k: v for k, v in os.environ.items() if k.startswith('CFG_')}", ["CFG_DEPTH"]),
        ('os.environ.get("CFG_" + key.upper(), 1)', ["CFG_DEPTH"]),
        ("os.getenv('CFG_%s' % key)", ["CFG_DEPTH"]),
        ("os.environ['CFG_{}'.format(key)]", ["CFG_DEPTH"]),
        ("python train.py --lr ${LR:-0.1} --out $HOME", ["LR"]),
        ("lr: ${oc.env:LR,0.1}", ["LR"]),
        ('print("LR", rate)', []),
        ("os.environ['RANK'], os.environ['HF_TOKEN'], os.environ.setdefault('OMP_NUM_THREADS', '1')", []),
    ],
)
def test_a_job_is_identified_by_the_settings_that_its_files_read(source, names) -> None:
    assert list(identifying_digests(ENVIRON, patterns_read_by([source.encode()], guesses=True))) == names


@pytest.mark.parametrize(
    ("source", "settings"),
    [
        ('OmegaConf.load("conf.yaml")', "conf.yaml"),
        ('hydra.main(config_path="conf", config_name="train")', "conf/optimizer/adam.yaml"),
    ],
)
def test_a_variable_counts_that_only_a_settings_file_reads(tmp_path, monkeypatch, source, settings) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(source)
    (tmp_path / settings).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / settings).write_text("lr: ${oc.env:LR,0.01}")
    assert list(inspect([sys.executable, "train.py"], ENVIRON).read_variables) == ["LR"]


def test_a_variable_matters_if_it_is_read_or_its_reading_would_not_be_seen(monkeypatch) -> None:
    monkeypatch.setenv("TICKET", "1")
    before = type(os.environ).__getitem__
    reads = EnvironReads()
    reads.begin()
    try:
        copies = os.environ.copy(), dict(os.environ.items()), {**os.environ}
        os.getenv("l".upper() + "R")
    finally:
        reads.stop()
    assert type(os.environ).__getitem__ is before
    assert all(copy["TICKET"] == "1" for copy in copies)
    names = ("LR", "TICKET", "LD_PRELOAD", "PYTHONHASHSEED", "=")
    assert [name for name in names if not may_be_read(name, reads.names)] == ["TICKET"]
    assert may_be_read("TICKET", None)
