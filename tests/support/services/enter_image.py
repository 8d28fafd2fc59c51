"""Run a task in a container of bubblewrap's: `python enter_image.py bwrap ... --setenv PATH VALUE TASK`."""

import ctypes
import os
import subprocess
import sys


def _enter(words: list[str]) -> None:
    """As pyxis does: have a helper set the container up, enter its namespaces, and become the task."""
    at = words.index("--setenv")
    helper = subprocess.Popen(
        [*words[:at], "sh", "-c", "echo $$; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    pid = helper.stdout.readline().strip()
    held = {kind: os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in ("user", "cgroup", "mnt")}
    root, cwd = os.open(f"/proc/{pid}/root", os.O_RDONLY), os.getcwd()
    helper.communicate("\n")
    for descriptor in held.values():
        assert ctypes.CDLL(None).setns(descriptor, 0) == 0
    os.fchdir(root)
    os.chroot(".")
    os.chdir(cwd)
    os.environ["PATH"] = words[at + 2]
    os.execvp(words[at + 3], words[at + 3 :])


if __name__ == "__main__":
    _enter(sys.argv[1:])
