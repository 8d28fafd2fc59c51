"""Render the systemd units of agent and controller, and the scripts that install them."""

import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePath

from gridctl.common.package_data import package_text
from gridctl.errors import UsageError
from gridctl.home import Home

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: The kernel's limit for a Unix socket's path, less the name of the agent's.
_AGENT_HOME_BYTES_MAX = 107 - len("/agent.sock")
_USER = re.compile(r"\w[\w.@-]{0,254}", re.ASCII)

_COMMON = """\
# Written by `gridctl deploy systemd`. Keep your changes in a drop-in: systemctl edit {name}
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target remote-fs.target nss-user-lookup.target time-sync.target {after}
# Never give up: an address or a file system may come late.
StartLimitIntervalSec=0

[Install]
WantedBy=multi-user.target

[Service]
SyslogIdentifier={name}
RestartSec=2
LimitNOFILE=524288
# A child that runs out of memory must not take the service with it.
OOMPolicy=continue
EnvironmentFile=-/etc/default/{name}
"""

_AGENT = """\
Restart=always
# Spares that the agent starts become ranks. They must outlive it, and they inherit every setting here:
# so nothing hides devices, /tmp, /dev/shm or /home, and nothing limits threads or pinned memory.
KillMode=process
TasksMax=infinity
LimitMEMLOCK=infinity
# No ProtectSystem: the agent would report /boot as a disk gone read-only, and could update no driver.
# No ProtectControlGroups: a spare that the pool lends must join the cgroups of the pool's job.
CapabilityBoundingSet=~CAP_AUDIT_CONTROL CAP_AUDIT_READ CAP_BLOCK_SUSPEND CAP_LEASE CAP_LINUX_IMMUTABLE
CapabilityBoundingSet=~CAP_MAC_ADMIN CAP_MAC_OVERRIDE CAP_SYS_PACCT CAP_SYS_TIME CAP_SYS_TTY_CONFIG
CapabilityBoundingSet=~CAP_WAKE_ALARM
"""

_UNPRIVILEGED_AGENT = """\
# For the kernel log. No system call filter: it implies NoNewPrivileges, and resets need sudo.
AmbientCapabilities=CAP_SYSLOG
"""

_FILTERED = """\
NoNewPrivileges=yes
LockPersonality=yes
ProtectHostname=yes
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
"""

_ROOT_AGENT = _FILTERED + "SystemCallFilter=~@clock @cpu-emulation @obsolete @swap\n"

_CONTROLLER = f"""\
# Not after `gridctl controller stop`.
Restart=on-failure
KillMode=mixed
# Not strict, and no PrivateTmp: the controller writes evidence into the folder that an operator names.
ProtectSystem=full
PrivateDevices=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
ProtectProc=invisible
CapabilityBoundingSet=CAP_DAC_OVERRIDE CAP_NET_BIND_SERVICE
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
{_FILTERED}SystemCallFilter=@system-service
"""


@dataclass(frozen=True)
class Service:
    """A unit, and what its install script must know."""

    name: str
    user: str
    python: str
    unit: str
    status: list[str]  #: a command that succeeds once the service answers
    agent_home: str = ""

    def install_script(self, token: str = "") -> str:
        """Return a script that needs no other file. With a token, it first enrols the node."""
        values = {key: getattr(self, key) for key in ("name", "user", "python", "agent_home", "unit")}
        lines = [f"{key}={shlex.quote(value)}" for key, value in {"token": token, **values}.items()]
        lines.append(f"status() {{ as_user {shlex.join(self.status)}; }}")
        return package_text("deploy/install.sh").replace("# SETTINGS", "\n".join(lines))


def agent(python: str, home: str, user: str) -> Service:
    """Return the agent's service. The paths are the nodes'. Raises `UsageError`."""
    if not os.path.isabs(home) or len(PurePath(os.path.normpath(home)).parts) < 2:
        raise UsageError(f"--agent-home {home!a}: expected the absolute path of a folder for the agent alone")
    if len(os.fsencode(home)) > _AGENT_HOME_BYTES_MAX:
        raise UsageError(f"--agent-home is too long for a Unix socket: at most {_AGENT_HOME_BYTES_MAX} bytes")
    program = [python, "-m", "gridagent"]
    unit = _COMMON.format(
        name="gridagent",
        description="gridctl node agent",
        after="nvidia-persistenced.service nvidia-fabricmanager.service",
    )
    path = f"{PurePath(python).parent}:{SYSTEM_PATH}"
    unit += _process([*program, "serve", "--home", home], user, {"PATH": path})
    unit += _AGENT + (_ROOT_AGENT if user in ("root", "0") else _UNPRIVILEGED_AGENT)
    return Service("gridagent", user, python, unit, [*program, "status", "--home", home], home)


def controller(python: str, home: Home, user: str, listen: str, environ: Mapping[str, str]) -> Service:
    """Return the service of a home's controller, which finds the same tools as a shell with `environ`.

    Raises `UsageError`.
    """
    config, state = home.config.resolve(), home.state.resolve()
    where = {"GRIDCTL_HOME": str(home.config)}
    if home.config != home.state:
        where = {"XDG_CONFIG_HOME": str(home.config.parent), "XDG_STATE_HOME": str(home.state.parent)}
    folders = f"{environ.get('PATH', '')}:{SYSTEM_PATH}".split(":")
    tools = {name: environ[name] for name in ("SLURM_CONF", "KUBECONFIG") if environ.get(name)}
    tools["PATH"] = ":".join(dict.fromkeys(filter(os.path.isabs, folders)))
    program = [python, "-m", "gridctl", "--context", "local"]
    unit = _COMMON.format(name="gridctl", description="gridctl controller", after="munge.service")
    # With --listen it takes over from a controller that a command started while the service was down.
    unit += _process([*program, "watch", *(["--listen", listen] if listen else [])], user, where | tools)
    unit += "".join(f"ReadWritePaths={quoted(f'-{path}')}\n" for path in dict.fromkeys((config, state)))
    status = ["env", *map("=".join, where.items()), *program, "controller", "status"]
    return Service("gridctl", user, python, unit + _CONTROLLER, status)


def quoted(word: str) -> str:
    """Return a word as systemd.syntax(7) reads it back, with no specifier in it. Raises `UsageError`."""
    if not word.isprintable():
        raise UsageError(f"{word!a} has an unprintable character, which a unit cannot hold: rename it")
    if re.fullmatch(r"[\w/.:=@+-]+", word):
        return word
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _process(command: list[str], user: str, environment: Mapping[str, str]) -> str:
    if not os.path.isabs(python := command[0]) or re.search(r"""["'\\$]|/$""", python):
        raise UsageError(
            f"systemd cannot run {python!a}: it needs the absolute path of Python, without quotes, \\ or $"
        )
    if not _USER.fullmatch(user):
        raise UsageError(f"invalid user name {user!a}: use letters, digits and . _ @ -")
    lines = [f"Environment={quoted(f'{name}={value}')}" for name, value in environment.items()]
    start = " ".join(quoted(word).replace("$", "$$") for word in command)
    return "\n".join([*lines, f"User={user}", f"ExecStart={start}", ""])
