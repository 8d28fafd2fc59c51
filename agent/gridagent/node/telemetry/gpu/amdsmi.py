"""Source `amdsmi`: all AMD GPUs of a node, read through AMD SMI (amdsmi) in a child process."""

from gridagent.common.home import Home
from gridagent.errors import ConfigError
from gridagent.node.telemetry.gpu.source import Gpus, Timing


class AmdSmi(Gpus):
    """The AMD GPU source. `root` is the directory that contains /sys."""

    NAME = "amdsmi"
    LIBRARY = "AMD SMI"
    TOOL = "amd-smi"
    LOST = "it does not respond on the PCI bus"

    def __init__(self, *, root: str = "/", expected: int = 0, timing: Timing | None = None) -> None:
        lost_s = (timing or Timing()).lost_s
        super().__init__(["gridagent.node.telemetry.gpu.amdsmi_child", root, str(lost_s)], expected, timing)


def open_amdsmi(rest: str, home: Home, sysroot: str) -> AmdSmi:
    """Open the source `amdsmi`, which takes no options. Raises `ConfigError`."""
    if rest:
        raise ConfigError(f"{home.config_file}: source amdsmi takes no options, got {rest!r}")
    return AmdSmi(root=sysroot, expected=home.config().gpus)
