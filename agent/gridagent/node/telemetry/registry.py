"""Create telemetry sources from their names in agent.toml."""

import hashlib
import math
from pathlib import Path
from urllib.parse import parse_qsl

from gridagent.common import duration
from gridagent.common.home import Home
from gridagent.errors import ConfigError
from gridagent.node.telemetry import MonitoredSource
from gridagent.node.telemetry.host.aer import Aer
from gridagent.node.telemetry.host.edac import Edac
from gridagent.node.telemetry.host.ethernet import Ethernet
from gridagent.node.telemetry.host.hwmon import Hwmon
from gridagent.node.telemetry.host.infiniband import InfiniBand
from gridagent.node.telemetry.host.nvme import Nvme
from gridagent.node.telemetry.host.polled import DEADLINE_S, Polled, Probe
from gridagent.node.telemetry.host.rapl import Rapl
from gridagent.node.telemetry.host.sysfs import Tree
from gridagent.node.telemetry.host.system import System
from gridagent.node.telemetry.logs.kmsg import Kmsg
from gridagent.node.telemetry.logs.logfile import LogFile

PROBES: dict[str, type[Probe]] = {
    "infiniband": InfiniBand,
    "ethernet": Ethernet,
    "aer": Aer,
    "edac": Edac,
    "hwmon": Hwmon,
    "rapl": Rapl,
    "nvme": Nvme,
    "system": System,
}
#: Stands for the sources that suit the node, beside those that are listed.
AUTO = "auto"
NAMES = ("kmsg", "log:FILE", *PROBES)
_SECONDS_MAX = 3600.0


def open_files(text: str, home: Home, sysroot: str = "/") -> Polled | None:
    """Open `NAME?root=DIR&interval=SECONDS&deadline=SECONDS`; return None if NAME is not file-based.

    `log:FILE` also takes `as=NAME`, the name of the log in its records. Raises `ConfigError`.
    """
    name, _, query = text.partition("?")
    is_log = name.startswith("log:")
    if not is_log and name != "kmsg" and name not in PROBES:
        return None
    where = f"{home.config_file}: source {text!r}"
    options = dict(parse_qsl(query, keep_blank_values=True))
    known = {"root", "interval", "deadline"} | ({"as"} if is_log else set())
    if unknown := options.keys() - known:
        raise ConfigError(
            f"{where}: unknown option {', '.join(sorted(unknown))}; known: {', '.join(sorted(known))}"
        )
    root = Path(options.get("root", sysroot))
    if not root.is_absolute():
        raise ConfigError(f"{where}: root is {str(root)!r}, must be an absolute path")
    interval_s = _seconds(where, "interval", options["interval"]) if "interval" in options else None
    deadline_s = _seconds(where, "deadline", options["deadline"]) if "deadline" in options else DEADLINE_S
    digest = hashlib.sha256(f"{root}\n{name}".encode()).hexdigest()
    cursor = home.cursors / f"{digest[:16]}.json"
    probe: Probe
    if is_log:
        path = Path(name.removeprefix("log:"))
        if not path.is_absolute() or not path.name:
            raise ConfigError(f"{where}: {str(path)!r} is not an absolute path to a file")
        probe = LogFile(Tree(root, name), str(path)[1:], options.get("as") or path.stem, cursor)
    elif name == "kmsg":
        probe = Kmsg(Tree(root, name), cursor)
    else:
        probe = PROBES[name](Tree(root, name))
    return Polled(probe, interval_s, deadline_s)


def _seconds(where: str, key: str, text: str) -> float:
    try:
        value = float(text if "e-" in text else duration.parse_s(text, "s"))
    except ValueError:
        value = math.nan
    if not 0 < value <= _SECONDS_MAX:
        raise ConfigError(f"{where}: {key} is {text!r}, must be a number of seconds up to {_SECONDS_MAX:g}")
    return value


def open_source(text: str, home: Home, node: str, sysroot: str = "/") -> MonitoredSource:
    """Open the source that a `sources` entry of agent.toml names. Raises `ConfigError`.

    Files are read below `sysroot`, unless the entry names its own root.
    """
    if (files := open_files(text, home, sysroot)) is not None:
        return files
    scheme, _, rest = text.partition(":")
    if scheme == "replay":
        from gridagent.node.telemetry.replay import open_replay

        return open_replay(rest, home, node)
    if scheme == "nvml":
        from gridagent.node.telemetry.gpu.nvml import open_nvml

        return open_nvml(rest, home)
    if scheme == "amdsmi":
        from gridagent.node.telemetry.gpu.amdsmi import open_amdsmi

        return open_amdsmi(rest, home, sysroot)
    known = ", ".join((*NAMES, "nvml", "amdsmi", "replay:FILE?node=NAME", AUTO))
    raise ConfigError(f"{home.config_file}: unknown source {text!r}; known: {known}")
