"""The demo's training script with a small model. In a pod it is paced, so a reference run catches up soon."""

import os
import time

from gridctl.demo import train
from gridctl.demo.model import ByteModel


def small() -> ByteModel:
    model = ByteModel(width=32, layers=2)
    if "POD_NAME" in os.environ:
        print("builds its model in pod", os.environ["POD_NAME"])
        model.register_forward_hook(lambda *_: time.sleep(0.3))
    return model


train.ByteModel = small
train.main()
