"""The released commits, oldest first. `record.py` writes the folder of each, and the tests run on all."""

import subprocess
from pathlib import Path

import pytest

RELEASES = ("9a4530d", "dbd376b4", "20c8c06a", "dc8c3c4d", "8e324db7")
HERE = Path(__file__).parent
_OLD_TYPER = HERE.parents[1] / ".venv/old-typer/typer"


def having(fixture: str) -> list[Path]:
    """Return the folders of the releases from the first that has this fixture on."""
    folders = [HERE / commit for commit in RELEASES]
    return folders[[(folder / fixture).exists() for folder in folders].index(True) :]


def unpack_code(commit: str, folder: Path) -> Path:
    """Write a commit's files into the folder, with the typer that they need, and return it.

    Skips the test in a clone without history.
    """
    if not _OLD_TYPER.exists():
        pytest.skip("needs `make .venv/old-typer`")
    archive = subprocess.run(["git", "archive", commit], cwd=HERE.parents[1], capture_output=True)
    if archive.returncode:
        pytest.skip(f"this copy of the repository lacks commit {commit}")
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    (folder / "typer").symlink_to(_OLD_TYPER)
    return folder


def as_users_code(release: Path, script: str, folder: Path) -> Path:
    """Copy a script of the demo with its modules, which the upgrade must not change. Returns the script."""
    (folder / "own").mkdir(parents=True)
    for name in (script, "model", "record", "trouble"):
        source = (release / "gridctl" / "demo" / f"{name}.py").read_text()
        (folder / "own" / f"{name}.py").write_text(source.replace("gridctl.demo", "own"))
    return folder / "own" / f"{script}.py"
