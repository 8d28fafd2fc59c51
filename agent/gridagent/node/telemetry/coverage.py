"""The sources of a node, what they find out about its GPUs, and whether they leave it unmonitored."""

import contextlib
import os
from collections.abc import Sequence
from importlib.util import find_spec
from typing import Annotated

import msgspec

from gridagent.common.home import AgentConfig, Home
from gridagent.common.identity import write_file
from gridagent.common.plural import plural
from gridagent.node.telemetry import Condition, MonitoredSource
from gridagent.node.telemetry.gpu.amdsmi import AmdSmi
from gridagent.node.telemetry.gpu.nvml import Nvml, is_kernel_log
from gridagent.node.telemetry.gpu.source import Gpus
from gridagent.node.telemetry.host.sysfs import Tree
from gridagent.node.telemetry.registry import AUTO, open_source
from gridagent.wire import NO_READING, SourceStatus

_GPU_SOURCES = ("nvml", "amdsmi", "replay:")
#: These give no reading without their hardware, and begin when its driver loads. So they are always read.
HOST_SOURCES = ("kmsg", "infiniband", "aer", "edac", "hwmon", "nvme")
#: GPU source -> the Python package that it needs.
_PACKAGES = {"nvml": "pynvml", "amdsmi": "amdsmi"}
_DEVICES = "sys/bus/pci/devices"
_NVIDIA, _AMD = "0x10de", "0x1002"
#: PCI classes: VGA; 3D controller, other display controller, processing accelerator. NVSwitches are bridges.
_VGA, _COMPUTE = "0x0300", ("0x0302", "0x0380", "0x1200")


class _Seen(msgspec.Struct, frozen=True):
    """The most GPUs that the node has shown: one that is gone after a reboot must still be missed."""

    gpus: Annotated[int, msgspec.Meta(ge=0, le=1024)] = 0
    model: str = ""
    source: str = ""  #: the one that suits them


class Coverage:
    """Opens the sources of agent.toml or, by default, those that suit the node. Raises `ConfigError`."""

    def __init__(self, home: Home, config: AgentConfig) -> None:
        self._config, self._file = config, home.gpus_file
        enabled = may_discover()
        self._on_bus = gpus_on_bus(config.sysroot) if enabled else {}
        self._saved = _Seen()
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._saved = msgspec.json.decode(self._file.read_bytes(), type=_Seen)
        self._seen = self._saved
        self.gpu_sources: list[Gpus] = []
        texts = [text for text in config.sources or () if text != AUTO]
        discovers = enabled if config.sources is None else AUTO in config.sources
        self._discovers_gpus = discovers and not any(text.startswith(_GPU_SOURCES) for text in texts)
        if discovers:
            listed = {"kmsg" if is_kernel_log(text) else text.partition("?")[0] for text in texts}
            texts += [name for name in HOST_SOURCES if name not in listed]
        self.sources: dict[str, MonitoredSource] = {
            text: open_source(text, home, config.node, config.sysroot) for text in texts
        }
        if self._discovers_gpus:
            names = [self._gpu_source] if self._gpu_source else installed_gpu_sources()
            self.sources |= {name: self._open_gpus(name) for name in names}
        self.gpu_sources = [source for source in self.sources.values() if isinstance(source, Gpus)]
        self.ended: dict[str, str] = {}  #: source -> the error after which it is no longer read

    def _open_gpus(self, name: str) -> Gpus:
        if name == "amdsmi":
            return AmdSmi(root=self._config.sysroot, expected=self.gpus)
        logs = [log for text, log in self.sources.items() if is_kernel_log(text)]
        source = Nvml(events=True, expected=self.gpus)
        source.kernel_log_is_read = lambda: any(log.condition().state == "working" for log in logs)
        return source

    @property
    def gpus(self) -> int:
        """How many GPUs the node should have."""
        listed = (source.listed for source in self.gpu_sources)
        return self._config.gpus or max([self._seen.gpus, *self._on_bus.values(), *listed])

    @property
    def _gpu_source(self) -> str:
        """The name of the source for the node's GPUs; "" while nothing shows their vendor."""
        listing = (source.NAME for source in self.gpu_sources if source.listed)
        return next(iter([*self._on_bus, *listing]), self._seen.source)

    @property
    def gpu_model(self) -> str:
        return self._config.gpu_model or self._found_model() or self._seen.model

    @property
    def driver(self) -> str:
        return self._config.driver or next(
            (source.driver for source in self.gpu_sources if source.driver), ""
        )

    @property
    def gpu_serials(self) -> list[str]:
        """The serial of each GPU by its number; [] if none is known."""
        found = {n: gpu.serial for source in self.gpu_sources for n, gpu in source.identities().items()}
        count = max(self.gpus, max(found, default=-1) + 1)
        return [found.get(number, "") for number in range(count)] if any(found.values()) else []

    def _found_model(self) -> str:
        models = {gpu.model for source in self.gpu_sources for gpu in source.identities().values()}
        return " + ".join(sorted(filter(None, models)))

    def remember(self) -> None:
        """Save the GPUs' number and model if they have changed. A failure is retried at the next call."""
        model = self._found_model() or self._seen.model
        self._seen = _Seen(0 if self._config.gpus else self.gpus, model, self._gpu_source)
        if self._seen != self._saved:
            with contextlib.suppress(OSError):
                write_file(self._file, msgspec.json.encode(self._seen), 0o600)
                self._saved = self._seen

    def statuses(self) -> list[SourceStatus]:
        """Return the state of each source."""
        found = []
        for text, source in self.sources.items():
            state, why, code = self._condition(text, source)
            if state == "absent" and isinstance(source, Gpus) and self._should_find_gpus(source):
                state = "failed"
            found.append(SourceStatus(name=text.partition("?")[0], state=state, why=why, code=code))
        return found

    def _condition(self, text: str, source: MonitoredSource) -> Condition:
        if text not in self.ended:
            return source.condition()
        return Condition("failed", self.ended[text], NO_READING if isinstance(source, Gpus) else "")

    def _should_find_gpus(self, source: Gpus) -> bool:
        return not self._discovers_gpus or (self.gpus > 0 and self._gpu_source in ("", source.NAME))

    def unmonitored(self, statuses: Sequence[SourceStatus]) -> str:
        """Return why the node is unmonitored, with the remedy; "" if it is not."""
        if not statuses:
            if self._config.sources is None:
                return "GRIDAGENT_DISCOVER=0 turns its sources off: unset it, and restart the agent"
            return "`sources` in agent.toml is empty: delete that line, and restart the agent"
        return unmonitored(statuses, self.gpus)


def unmonitored(statuses: Sequence[SourceStatus], gpus: int) -> str:
    """Return why these sources do not watch a node with this many GPUs, with the remedy; "" if they do."""
    of_gpus = [s for s in statuses if s.name.startswith(_GPU_SOURCES) and s.state != "absent"]
    if (gpus or of_gpus) and not _any_works(of_gpus):
        what = f"nothing reads its {plural(gpus, 'GPU') if gpus else 'GPUs'}"
        remedy = (
            'install nvidia-ml-py or amdsmi, add "auto" to `sources` in agent.toml, and restart the agent'
        )
        return f"{what}: {_reasons(of_gpus) or remedy}"
    if _any_works(statuses):
        return ""
    remedy = "none finds its hardware; in a container, mount the node's /sys and /dev and set `sysroot`"
    return f"no source works: {_reasons(statuses) or remedy}"


def _any_works(statuses: Sequence[SourceStatus]) -> bool:
    return any(status.state == "working" for status in statuses)


def _reasons(statuses: Sequence[SourceStatus]) -> str:
    return "; ".join(
        status.why or f"{status.name} is starting" for status in statuses if status.state != "absent"
    )


def may_discover() -> bool:
    """Return False if the environment forbids looking at the machine, as for several agents on one."""
    return os.environ.get("GRIDAGENT_DISCOVER") != "0"


def gpus_on_bus(sysroot: str) -> dict[str, int]:
    """Return GPU source -> its vendor's GPUs on the PCI bus, without calling a driver, which may hang."""
    tree, nvidia, amd = Tree(sysroot, "pci"), 0, 0
    for address in tree.names(_DEVICES):
        folder = f"{_DEVICES}/{address}"
        vendor = tree.text(f"{folder}/vendor")
        if vendor not in (_NVIDIA, _AMD):
            continue
        kind, driver = (tree.text(f"{folder}/class") or "")[:6], tree.target(f"{folder}/driver")
        if driver == "vfio-pci" or tree.has(f"{folder}/physfn"):
            continue  # passed to a virtual machine, or a part of another GPU
        if vendor == _NVIDIA:
            nvidia += kind == _VGA or kind in _COMPUTE
        else:  # older servers draw their console with a VGA chip of AMD's
            amd += kind in _COMPUTE or (kind == _VGA and driver == "amdgpu")
    # Both sources count from gpu:0. Beside NVIDIA's GPUs, AMD's is usually the processor's own graphics.
    return {"nvml": nvidia} if nvidia else {"amdsmi": amd} if amd else {}


def installed_gpu_sources() -> list[str]:
    """Return the GPU sources to try where the bus shows no GPU: a sandbox may hide it."""
    return [name for name, package in _PACKAGES.items() if find_spec(package)]
