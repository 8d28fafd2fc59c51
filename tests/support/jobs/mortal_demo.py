"""The demo's script with a small model. A file `kill-PID` kills it in a forward pass."""

import os
import signal
import sys
from pathlib import Path

from gridctl.demo import train
from gridctl.demo.model import ByteModel


def die_if_told(*_: object) -> None:
    if Path(sys.argv[1], f"kill-{os.getpid()}").exists():
        os.kill(os.getpid(), signal.SIGKILL)


def mortal() -> ByteModel:
    model = ByteModel(width=32, layers=2)
    model.register_forward_hook(die_if_told)
    return model


train.ByteModel = mortal
train.main()
