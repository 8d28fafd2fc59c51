"""The released commits, oldest first. `record.py` writes the folder of each, and the tests run on all."""

from pathlib import Path

RELEASES = ("9a4530d", "dbd376b4", "20c8c06a", "dc8c3c4d", "505c53dd")
HERE = Path(__file__).parent


def having(fixture: str) -> list[Path]:
    """Return the folders of the releases from the first that has this fixture on."""
    folders = [HERE / commit for commit in RELEASES]
    return folders[[(folder / fixture).exists() for folder in folders].index(True) :]
