"""Source `nvml`: all NVIDIA GPUs of a node, read through NVML (nvidia-ml-py) in a child process."""

from urllib.parse import parse_qsl

from gridagent.common.home import Home
from gridagent.errors import ConfigError
from gridagent.node.telemetry.gpu.nvidia_driver import why_closed
from gridagent.node.telemetry.gpu.source import Gpus, Timing


class Nvml(Gpus):
    """The NVIDIA GPU source. With `events`, it also reports Xids."""

    NAME = "nvml"
    LIBRARY = "NVML"
    TOOL = "nvidia-smi"
    LOST = "NVML reports that the GPU is lost"

    def __init__(self, *, events: bool, expected: int = 0, timing: Timing | None = None) -> None:
        self.events = events
        command = ["gridagent.node.telemetry.gpu.nvml_child", *(["--events"] if events else [])]
        super().__init__(command, expected, timing)

    def _why_closed(self) -> str:
        return why_closed()


def open_nvml(rest: str, home: Home) -> Nvml:
    """Open the source `nvml`, which takes no options. Raises `ConfigError`."""
    if rest:
        raise ConfigError(f"{home.config_file}: source nvml takes no options, got {rest!r}")
    config = home.config()
    return Nvml(events=not any(map(is_kernel_log, config.sources or ())), expected=config.gpus)


def is_kernel_log(text: str) -> bool:
    """Return whether a source forwards the kernel's Xid lines, which have more detail than NVML's events."""
    name, _, query = text.partition("?")
    return name == "kmsg" or (name.startswith("log:") and ("as", "kmsg") in parse_qsl(query))
