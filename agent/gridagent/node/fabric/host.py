"""Read the host's network through iproute2."""

import contextlib
import ipaddress
import json
import os
import re
import shlex
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from gridagent.common.network.paths import NetworkPath
from gridagent.errors import OpFailed
from gridagent.node.fabric.changes import ENABLED, LIMITS, Host

_COMMAND_S = 10.0


def run(command: str) -> str:
    """Run a command without a shell, and return its output. Raises `OpFailed`."""
    argv = shlex.split(command)
    env = {"PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin", "LC_ALL": "C"}
    try:
        done = subprocess.run(argv, capture_output=True, errors="replace", env=env, timeout=_COMMAND_S)
    except FileNotFoundError as error:
        raise OpFailed(f"the node has no `{argv[0]}`: install iproute2 and procps") from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise OpFailed(f"`{command}` failed: {error}") from error
    if done.returncode:
        advice = (
            "; the agent needs CAP_NET_ADMIN, or run the commands as root" if "permi" in done.stderr else ""
        )
        raise OpFailed(f"`{command}` failed: {' '.join(done.stderr.split())[:300]}{advice}")
    return done.stdout


def resolved(address: str) -> str:
    """Return a name's IP address, or an address as the kernel spells it. Raises `OpFailed`."""
    try:
        found = socket.getaddrinfo(address, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        raise OpFailed(f"cannot resolve {address[:100]!a}: {error}") from error
    return str(min(found, key=lambda answer: answer[0])[4][0])  # IPv4 first, as transfers do


def device_of(path: NetworkPath) -> str:
    """Return the device that a path is routed through, which need not have its address; "" if unknown."""
    with contextlib.suppress(OpFailed, LookupError):
        return str(_rows(f"ip -j route get {path.remote} from {path.local}")[0]["dev"])
    return ""


def link_is_down(address: str) -> bool:
    """Return whether the device with this address is known to be off, or without a carrier."""
    with contextlib.suppress(OpFailed, LookupError):
        for link in _rows("ip -j address show"):
            if any(entry.get("local") == address for entry in link.get("addr_info", ())):
                return "LOWER_UP" not in link["flags"]
    return False


def read_host(addresses: Sequence[str], sysroot: Path) -> Host:
    """Return the devices of these IP addresses, all queues, and MPTCP's settings. Raises `OpFailed`."""
    host = Host()
    if all(ipaddress.ip_address(address).is_loopback for address in addresses):
        return host
    for link in _rows("ip -j address show"):
        for entry in link.get("addr_info", ()):
            if entry.get("local") in addresses and "LOOPBACK" not in link["flags"]:
                device = host.devices[entry["local"]] = link["ifname"]
                folder = sysroot / "sys/class/net" / device
                with contextlib.suppress(OSError, ValueError):
                    # /sys may be that of another network namespace.
                    if (folder / "address").read_text().strip() == link.get("address"):
                        host.speeds_mbit[device] = max(0, int((folder / "speed").read_text()))
    # Not as JSON, which some releases of tc break. The kernel's default queues have handle 0.
    for kind, handle, device in re.findall(r"^qdisc (\S+) (\S+) dev (\S+)", run("tc qdisc show"), re.M):
        if handle != "0:" and kind not in ("ingress", "clsact"):
            host.settings.setdefault(f"queue of {device}", f"{kind} {handle}")
    with contextlib.suppress(OSError, OpFailed):
        for endpoint in _rows("ip -j mptcp endpoint show"):
            host.settings[f"endpoint {endpoint['id']}"] = endpoint["address"]
            if endpoint.get("signal"):
                host.signalled.append(endpoint["address"])
        host.settings.update(re.findall(f"({'|'.join(LIMITS)}) ([0-9]+)", run("ip mptcp limits show")))
        host.settings[ENABLED] = Path("/proc/sys/net/mptcp/enabled").read_text().strip()
    return host


def _rows(command: str) -> list[dict[str, Any]]:
    try:
        return list(json.loads(run(command) or "[]"))
    except ValueError:
        raise OpFailed(f"`{command}` printed no JSON: upgrade iproute2") from None
