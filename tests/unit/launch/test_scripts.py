"""What makes two launches the same job, and which adapter a script gets."""

from pathlib import Path

import pytest

from gridctl.errors import UsageError
from gridctl.launch import jobs, script, settings

FILES = {
    "train.py": "import torch\nfrom model import net\n",
    "model/__init__.py": "",
    "model/net.py": "from . import layers\n",
    "model/layers.py": "width = 1\n",
    "run.yaml": "rate: 1\n",
    "notes.py": "",
    "results.json": "{}",
}
COMMAND = ["python", "train.py", "--config=run.yaml", "--results", "results.json"]


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(script, "is_own_python", lambda _: True)  # whichever `python` is on the PATH
    Path("model").mkdir()
    for name, text in FILES.items():
        Path(name).write_text(text)


def record(command: list[str] = COMMAND, world_size: int = 2, **environ: str):
    return jobs.describe(script.inspect(command, environ), jobs.Wish(), world_size, in_site_fleet=False)


@pytest.mark.parametrize("name", FILES)
def test_a_change_counts_in_the_script_its_modules_and_its_settings(name) -> None:
    before = record()
    Path(name).write_text(FILES[name] + "\n")
    is_part = name not in ("notes.py", "results.json")
    assert jobs.difference(before, record()) == (f"{name} has changed" if is_part else "")


@pytest.mark.parametrize(
    ("source", "path", "counts"),
    [
        ("settings = yaml.safe_load(open('{}'))", "own.yaml", True),
        ('PATH = "{}"', "model/config.json", True),
        ("load('{0}')\nyaml.dump(settings, open('{0}', 'w'))", "own.yaml", False),
        ("PATH = '{}'", "logs/config.yaml", False),
        ("load('{}')", "history.json", False),
    ],
)
def test_settings_that_the_code_names_count_unless_it_may_write_them(source, path, counts) -> None:
    Path("train.py").write_text(source.format(path))
    without = record()
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text("rate: 1")
    before = record()
    launched = script.inspect(COMMAND, {})
    assert (jobs.difference(without, before), launched.changed_files()) == ("", [])
    Path(path).write_text("rate: 2")
    assert jobs.difference(before, record()) == (f"{path} has changed" if counts else "")
    assert launched.changed_files() == [path] * counts


def test_arguments_size_and_a_place_in_an_array_count_too() -> None:
    assert jobs.difference(record(), record([*COMMAND, "--seed=2"])) == "the arguments differ"
    assert jobs.difference(record(), record(world_size=4)) == "the number of ranks was 2"
    assert jobs.difference(record(), record(SLURM_ARRAY_TASK_ID="3")) == "SLURM_ARRAY_TASK_ID differs"
    assert jobs.difference(record(), record(["/other/python3", *COMMAND[1:]], SLURM_JOB_ID="9")) == ""


def test_the_record_keeps_no_secret() -> None:
    kept = record([*COMMAND, "--hub-token", "abc123", "--api_key=def456"]).command
    assert "abc123" not in str(kept)
    assert "def456" not in str(kept)


@pytest.mark.parametrize(
    ("source", "framework"),
    [
        ("", ""),
        ("from transformers import AutoModel", ""),
        ("from transformers import Trainer", "Trainer"),
        ('"""Not for Trainer."""\nimport transformers  # nor Trainer', ""),
        ("import transformers\ngetattr(transformers, 'Trainer')", "Trainer"),
        ("from trl import SFTTrainer", "Trainer"),
        ("import transformers\nclass Trainer: ...\nTrainer()", ""),
        ("import transformers\nclass Trainer(transformers.Trainer): ...", "Trainer"),
        ("import transformers, lightning as L\nL.Trainer()", "Lightning"),
        ("from gridagent.train import Session\nfrom transformers import Trainer", script.SESSION),
        ("def broken(:\n", ""),
        ("\ufeffimport transformers\r\ntransformers.Trainer\r\n", "Trainer"),
    ],
)
def test_the_framework_is_found_also_in_an_imported_module(source, framework) -> None:
    Path("model/layers.py").write_text(source)
    assert script.inspect(COMMAND, {}).framework == framework


@pytest.mark.parametrize(
    ("target", "kind"),
    [
        ("me@example.org", "mail"),
        ("https://hooks.slack.com/services/T/B/x", "slack"),
        ("https://user:word@example.org/hook", "webhook"),
    ],
)
def test_one_flag_names_a_receiver(target, kind) -> None:
    assert settings.receiver_for(target)["kind"] == kind


def test_a_secret_url_stays_in_its_variable(monkeypatch) -> None:
    with pytest.raises(UsageError):
        settings.receiver_for("env:HOOK")
    monkeypatch.setenv("HOOK", "https://hooks.slack.com/services/T/B/x")
    assert settings.receiver_for("env:HOOK") == {"kind": "slack", "url": "env:HOOK"}


@pytest.mark.parametrize(
    ("requirement", "framework"),
    [
        ("transformers<5.17.0,>=4.51.3", script.UNKNOWN),
        ('pytorch-lightning>=2.6; extra == "torch"', script.UNKNOWN),
        ('transformers; extra == "tests"', ""),
        ("lightning-utilities", ""),
    ],
)
def test_a_library_that_needs_a_framework_may_make_the_trainer(monkeypatch, requirement, framework) -> None:
    folder = Path("site/forecast_tools-1.dist-info").absolute()
    folder.mkdir(parents=True)
    (folder / "METADATA").write_text(f"Name: forecast-tools\nRequires-Dist: {requirement}\n")
    (folder / "top_level.txt").write_text("forecasts\n")
    monkeypatch.syspath_prepend(folder.parent)
    Path("train.py").write_text("import torch\nfrom forecasts.models import Model\n")
    assert script.inspect(COMMAND, {}).framework == framework
