"""Other Pythons on this machine."""

import os
import sys
from pathlib import Path


def older_pythons():
    """Before 3.11, pathlib keeps the functions of `os` and `io` that it has found at its import."""
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    found = [*Path(sys.prefix).glob("python-3.10/bin/python"), *pyenv.glob("versions/3.*/bin/python")]
    by_release = {tuple(path.resolve().name.removeprefix("python").split(".")): path for path in found}
    return [str(by_release["3", minor]) for minor in ("8", "9", "10") if ("3", minor) in by_release]
