"""The digest of a script depends on its contents and those of its modules, not on their location."""

import runpy
import sys
from pathlib import Path

import pytest

SCRIPT = """
import json, msgspec, torch
import beside
from inner import deep
from gridagent.train.common.code_digest import script_digest, script_sources
DIGEST = script_digest(script_sources(""))
"""


def run(folder: Path, monkeypatch: pytest.MonkeyPatch, *, script: str = "", **modules: str) -> str:
    """Return the digest that the script computes of itself in a new process."""
    (folder / "inner").mkdir(parents=True)
    for name, text in {"beside": "A = 1", "inner/__init__": "", "inner/deep": "B = 1", **modules}.items():
        (folder / f"{name}.py").write_text(text)
    (folder / "train.py").write_text(SCRIPT + script)
    monkeypatch.syspath_prepend(folder)
    try:
        return str(runpy.run_path(str(folder / "train.py"), run_name="__main__")["DIGEST"])
    finally:
        for name in ("beside", "inner", "inner.deep"):
            sys.modules.pop(name, None)


def test_the_same_files_in_another_folder_have_the_same_digest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(tmp_path / "a", monkeypatch) == run(tmp_path / "b" / "c", monkeypatch)


@pytest.mark.parametrize(
    "change",
    [{"script": "# another one"}, {"beside": "A = 2"}, {"inner/deep": "B = 2"}],
    ids=["script", "beside", "package"],
)
def test_any_change_alters_the_digest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, str]
) -> None:
    assert run(tmp_path / "a", monkeypatch) != run(tmp_path / "b", monkeypatch, **change)


def test_a_script_that_is_named_relative_to_its_folder_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A spare runs the script by its original path, and the script may change directory."""
    lines = [
        "import os",
        "os.chdir('/')",
        "from gridagent.train.common.code_digest import script_digest, script_sources",
    ]
    lines.append(f"DIGEST = script_digest(script_sources({str(tmp_path)!r}))")
    digests = []
    for end in ("", "# another one"):
        (tmp_path / "train.py").write_text("\n".join([*lines, end]))
        monkeypatch.chdir(tmp_path)
        digests.append(runpy.run_path("train.py", run_name="__main__")["DIGEST"])
    assert digests[0] != digests[1]


def test_an_odd_module_or_a_missing_file_does_not_stop_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    from gridagent.train.common.code_digest import script_digest, script_sources

    class Odd:
        def __getattr__(self, name: str) -> str:
            raise RuntimeError(name)

    class Gone:
        __file__ = "/nowhere/gone.py"

    before = script_digest(script_sources(""))
    monkeypatch.setitem(sys.modules, "odd_module", Odd())
    assert script_digest(script_sources("")) == before
    monkeypatch.setitem(sys.modules, "gone_module", Gone())
    assert script_digest(script_sources("")) != before
