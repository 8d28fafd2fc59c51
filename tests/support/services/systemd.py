"""A real systemd in a container: this machine's files read-only, none of its units, and only loopback."""

import contextlib
import os
import shlex
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.programs import need

SYSTEMD = "/lib/systemd/systemd"
_BOOT = f"""
mount -o remount,bind,ro /
for folder in /run /var/lib /var/tmp /var/log /srv /lib/systemd/system /lib/systemd/system-generators; do
    mount -t tmpfs -o mode=755 none $folder
done
for folder in /etc /tmp; do
    mkdir -p /run/upper$folder /run/work$folder
    mount -t overlay -o lowerdir=$folder,upperdir=/run/upper$folder,workdir=/run/work$folder none $folder
done
chmod 1777 /tmp /var/tmp
python={shlex.quote(sys.base_prefix)}
case $python in ~root/*)  # the container's users need Python, and nothing else from there
    mount --mkdir --bind "$python" /run/python
    mount -t tmpfs -o mode=755 none ~root
    mount --mkdir --bind /run/python "$python"
esac
mkdir /run/dev
mount -t tmpfs -o mode=755 none /etc/systemd
mkdir /etc/systemd/system
mkdir /etc/systemd/system/service.d
printf '[Service]\\nStandardOutput=append:/run/log.txt\\n' > /etc/systemd/system/service.d/log.conf
for target in sysinit basic multi-user; do echo '[Unit]' > /lib/systemd/system/$target.target; done
mount -t tmpfs -o mode=755 none /run/dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/kmsg /run/dev
ln -s pts/ptmx /run/dev/ptmx
mount -n --move /run/dev /dev
mount -o bind,ro /proc/sys /proc/sys
mount -t sysfs -o ro none /sys
mount -t cgroup2 none /sys/fs/cgroup
echo gpu-001 > /etc/hostname
exec env -i container=test setpriv --bounding-set -sys_time,-sys_module,-sys_boot \\
    {SYSTEMD} --system --unit=multi-user.target --log-target=null
"""


class Machine:
    def __init__(self, pid: int) -> None:
        self.root, self._pid = Path(f"/proc/{pid}/root"), pid
        self.environment = {"PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin", "LANG": "C.UTF-8"}

    def sh(self, line: str, *, check: bool = True) -> str:
        command = ["nsenter", "-a", "-t", str(self._pid), "sh", "-ec", f"cd /srv; {line}"]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        assert not (check and done.returncode), (done, self.sh("tail -20 /run/log.txt", check=False))
        return done.stdout.strip()


@contextlib.contextmanager
def machine() -> Iterator[Machine]:
    need("systemd")
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    trees = [at for _, at, kind, *_ in mounts if kind == "cgroup2" and os.access(at, os.W_OK)]
    if os.geteuid() or not trees:
        pytest.skip("needs root and a writable cgroup2 tree")
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    group = Path(trees[0], own, f"gridctl-test-{uuid.uuid4().hex}")
    group.mkdir()
    enter = 'echo $$ > "$0/cgroup.procs"; exec unshare -muinpC --kill-child --mount-proc sh -ec "$1"'
    process = subprocess.Popen(["sh", "-ec", enter, group, _BOOT], stdin=subprocess.DEVNULL)

    def booted() -> str:
        assert process.poll() is None, "the container has ended"
        return (group / "init.scope/cgroup.procs").read_text().replace(f"{process.pid}\n", "")

    try:
        made = Machine(int(wait_for("systemd starts", booted).split()[0]))
        wait_for("it is up", lambda: made.sh("systemctl is-system-running", check=False) == "running")
        yield made
    finally:
        process.kill()
        process.wait()
        wait_for("all has ended", lambda: "populated 0" in (group / "cgroup.events").read_text())
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
