"""The demo's script, with errors planted in gridagent's own code on rank 1.

OUT/planted names the functions, one a line, as MODULE:NAME or MODULE:CLASS.NAME below `gridagent.train`.
"""

import functools
import importlib
import os
import sys
from pathlib import Path

from gridctl.demo.train import main


def plant(target: str) -> None:
    def fail(*_args, **_kwargs):
        raise RuntimeError(f"planted in {target}")

    module, _, path = target.partition(":")
    *classes, name = path.split(".")
    owner = functools.reduce(getattr, classes, importlib.import_module(f"gridagent.train.{module}"))
    assert hasattr(owner, name), target
    setattr(owner, name, fail)


planted = Path(sys.argv[1], "planted")
if os.environ["RANK"] == "1" and planted.exists():
    for line in planted.read_text().split():
        plant(line)
main()
