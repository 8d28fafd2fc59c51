"""The hook's package has one name, and loads in a Python that lacks gridagent or has another copy."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gridagent.runner.hook import SITE
from support.pythons import older_pythons

IMPORT_ALL = """
import importlib, importlib.util, pathlib, sys
from gridagent.inject import __path__ as folders, hook
assert hook.has_run and not any("gridagent" in entry for entry in sys.path)
for file in pathlib.Path(folders[0]).rglob("[!_]*.py"):
    try:
        importlib.import_module(".".join(["gridagent.inject", *file.relative_to(folders[0]).parts])[:-3])
    except ModuleNotFoundError as error:
        assert error.name == "torch", error
assert importlib.util.find_spec("gridagent") is None
assert all(name.startswith("gridagent.inject") for name in sys.modules if name.startswith("gridagent"))
"""


def run(python, code, *folders, **variables):
    environ = {"PYTHONPATH": os.pathsep.join(map(str, (SITE, *folders))), **variables}
    done = subprocess.run([python, "-B", "-c", code], env=environ, cwd="/", capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


@pytest.fixture(scope="module")
def bare_python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bare")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    return folder / "bin" / "python"


def test_only_two_names_go_on_the_users_path():
    assert {path.name for path in SITE.glob("[!_]*")} == {"sitecustomize.py", "gridagent_warm.py"}


def test_all_of_it_loads_without_gridagent(bare_python):
    run(bare_python, IMPORT_ALL)


@pytest.mark.parametrize("python", older_pythons())
def test_and_in_an_older_python(python):
    run(python, IMPORT_ALL)


def test_another_copy_of_gridagent_stays_the_scripts_and_shares_the_hooks_modules(bare_python, tmp_path):
    (tmp_path / "gridagent").mkdir()
    shutil.copytree(SITE.parent, tmp_path / "gridagent" / "inject", symlinks=True)
    (tmp_path / "gridagent" / "__init__.py").write_text("from gridagent.inject.hook import has_run\n")
    code = "import gridagent; print(gridagent.has_run, gridagent.__file__)"
    assert run(bare_python, code, tmp_path) == f"True {tmp_path}/gridagent/__init__.py"


def test_the_sites_own_sitecustomize_runs_too(bare_python, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("print('site')")
    assert run(bare_python, "import sitecustomize; print(sitecustomize.__file__)", tmp_path).split() == [
        "site",
        *str(Path(tmp_path, "sitecustomize.py")).split(),
    ]
