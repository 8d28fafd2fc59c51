"""Write and diagnose kernel logs."""

from gridctl.diagnose.hardware import devices
from gridctl.model.health.diagnosis import Diagnosis, InputText


def diagnosed(*texts: str) -> list[Diagnosis]:
    return list(devices([InputText(f"input.{index}", text) for index, text in enumerate(texts)]))


def log(*lines: str) -> list[Diagnosis]:
    return diagnosed("\n".join(lines))


RESET, REBOOT = "evacuate_and_reset_gpu", "evacuate_and_reboot"
