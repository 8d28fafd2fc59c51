"""The programs that a new machine lacks, and the one way to skip without them: `need`.

What starts such a program calls `need` first. `Watch` fails a test that has not, even on a machine that has
the program, so CI finds what would fail elsewhere.
"""

import functools
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

_TESTS = Path(__file__).parents[1]


@dataclass(frozen=True)
class Source:
    """Programs that are installed together."""

    command: str  #: what installs them
    programs: str
    folder: str = ""  #: where they may lie, besides the PATH
    is_in_ci: bool = True  #: CI installs them, so there a missing one is a failure


def _debian(packages: str, programs: str, folder: str = "", *, is_in_ci: bool = True) -> Source:
    return Source(f"apt-get install {packages}", programs, folder, is_in_ci)


def _in_venv(name: str, programs: str, folder: str = "bin", *, is_in_ci: bool = False) -> Source:
    return Source(f"make .venv/{name}", programs, f"{sys.prefix}/{name}/{folder}", is_in_ci)


_POSTGRES = str(max(Path("/usr/lib/postgresql").glob("*/bin"), default=""))
SOURCES = (
    _debian("gcc libc6-dev", "gcc"),
    _debian("g++ python3-dev", "g++"),
    _debian("gnome-keyring", "gnome-keyring-daemon"),
    _debian("dbus", "dbus-daemon dbus-send"),
    _debian("swtpm swtpm-tools gnutls-bin", "swtpm swtpm_setup certtool"),
    _debian("tpm2-tools", "tpm2 tpm2_quote"),
    _debian("prometheus", "prometheus promtool"),
    _debian("prometheus-alertmanager", "prometheus-alertmanager amtool"),
    _debian("tmux", "tmux"),
    _debian("chromium", "chromium"),
    _debian("iproute2", "ip tc ss"),
    _debian("nftables", "nft"),
    _debian(
        "slurmctld slurmd slurm-client slurmrestd slurm-wlm-jwt-plugin munge",
        "slurmctld slurmd slurmrestd munged sbatch scancel scontrol sinfo squeue srun",
    ),
    _debian("bubblewrap", "bwrap"),
    _debian("openmpi-bin", "mpirun"),
    _debian("postgresql", "postgres initdb pg_basebackup pg_dump psql", _POSTGRES),
    _debian("pgbouncer", "pgbouncer", "/usr/sbin"),
    _debian("etcd-server", "etcd"),
    _debian("openssl", "openssl"),
    _debian("systemd", "systemd systemd-analyze", "/lib/systemd"),
    _debian("man-db groff", "man groff", is_in_ci=False),
    _debian("pdsh", "pdsh", is_in_ci=False),
    _debian("ansible-core", "ansible-playbook", is_in_ci=False),
    _debian("podman", "podman", is_in_ci=False),
    _debian("runc", "runc", is_in_ci=False),
    _debian("containerd", "containerd ctr", is_in_ci=False),
    _debian("containernetworking-plugins", "host-local", "/usr/lib/cni", is_in_ci=False),
    _debian("busybox-static", "busybox", is_in_ci=False),
    _debian("buildah", "buildah", is_in_ci=False),
    _debian("bindfs", "bindfs", is_in_ci=False),
    _debian("ceph-mon ceph-osd radosgw", "ceph-mon ceph-osd radosgw", is_in_ci=False),
    _in_venv("seaweedfs", "weed", is_in_ci=True),
    _in_venv("kubernetes", "kube-apiserver kube-controller-manager kube-scheduler kubelet kubectl helm"),
    _in_venv("apptainer", "apptainer"),
    _in_venv("conda", "conda"),
    _in_venv("azurite", "azurite-blob", "node_modules/.bin"),
)
_SOURCE_OF = {name: source for source in SOURCES for name in source.programs.split()}
#: Their arguments name the program that they run.
_WRAPPERS = ("env", "unshare", "nsenter", "setpriv", "timeout")
_SHELLS = ("sh", "bash")
_IN_SHELL = re.compile(r"(?:^|[;|&(\n])\s*(?:exec\s+)?([\w/.+-]+)")
_PATH_AT_START = os.environ["PATH"]
#: The sources that were asked for: by each fixture of several tests that still exists, and by this test.
_needed: list[set[Source]] = [set()]


def find(name: str, path: str | None = None) -> str:
    """Return an optional program's path, or "" if it is missing."""
    folders = [_SOURCE_OF[name].folder, os.environ["PATH"] if path is None else path]
    return shutil.which(name, path=os.pathsep.join(filter(None, folders))) or ""


def need(*names: str) -> str:
    """Skip the test unless all these programs are installed. Return the path of the first."""
    __tracebackhide__ = True  # the report names the caller
    for name in names:
        source = _SOURCE_OF[name]
        if not find(name):
            end = pytest.fail if source.is_in_ci and os.environ.get("CI") else pytest.skip
            end(f"{name} is missing: {source.command}")
        _needed[-1].add(source)
    return find(names[0])


def _commands(words: list[str]) -> list[str]:
    """Return the words of a command line that may name a program."""
    name = os.path.basename(words[0])
    if name in _SHELLS:
        return [command for text in words[1:] for command in _IN_SHELL.findall(text)]
    if name in _WRAPPERS:
        return words
    return words[:1]


def _started(command: Any, options: dict[str, Any]) -> list[str]:
    """Return the optional programs that `Popen` would start, without a test's own imitations of them."""
    words = [command] if isinstance(command, str | bytes | os.PathLike) else list(command)
    words = [os.fsdecode(word) for word in words]
    path = (options.get("env") or os.environ).get("PATH", os.defpath)
    return [
        name
        for word in _commands(["sh", *words] if options.get("shell") else words)
        if (name := os.path.basename(word)) in _SOURCE_OF
        and (shutil.which(word, path=path) or "") in ("", find(name, _PATH_AT_START))
    ]


def _is_called_by_tests() -> bool:
    """The product may try a program, and do without it."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    return Path(frame.f_code.co_filename).is_relative_to(_TESTS)


class Watch:
    """A plugin of pytest. It sees what the tests' own process starts, directly or through a shell."""

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        start = subprocess.Popen.__init__

        @functools.wraps(start)
        def checked(process: subprocess.Popen[Any], args: Any, *more: Any, **options: Any) -> None:
            for name in _started(args, options) if _is_called_by_tests() else ():
                if not any(_SOURCE_OF[name] in sources for sources in _needed):
                    pytest.fail(f"a new machine lacks {name}: call support.programs.need({name!r}) first")
            start(process, args, *more, **options)

        patch = pytest.MonkeyPatch()
        patch.setattr(subprocess.Popen, "__init__", checked)
        session.config.add_cleanup(patch.undo)

    def pytest_runtest_logstart(self) -> None:
        _needed[-1].clear()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, object, object]:
        if request.scope == "function":
            return (yield)
        own: set[Source] = set()
        request.addfinalizer(own.clear)
        _needed.append(own)
        try:
            return (yield)
        finally:
            _needed.pop()
            if own:
                _needed.insert(0, own)
